"""Print the package's copyright file: the project's licence, and that of everything it bundles.

    licences.py BUNDLED-SITE-PACKAGES TOOLS-SITE-PACKAGES
    licences.py --check

It fails if a bundled library, or a part of one, has a licence whose text would be missing.
`--check` only looks for the texts that come from this machine.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path

OWN_NAME = "repl-nbd"
DOCUMENTS = Path("/usr/share/doc")
INTRODUCTION = """\
The Python libraries below are in /usr/lib/repl, as their authors publish them. The source of each
is in the Python Package Index under that name and version. The C module repl.lane._native contains
code of Debian's libxxhash-dev, whose notices are in the section on xxhash.

On Debian, /usr/share/common-licenses has these licences in full: Apache-2.0, CC0-1.0, GPL-2, GPL-3
and LGPL-2.1. The texts of the others that a part of a library names are in this file."""
#: Those others. MIT is the project's own, and the notices of libuv have the ISC and BSD licences.
KNOWN = {"Apache-2.0", "CC0-1.0", "MIT", "ISC", "BSD-2-Clause", "BSD-3-Clause", "Unicode-3.0"}
#: Debian's policy is to refer to this licence, and not to repeat it.
APACHE = re.compile(r"Apache License\s+Version 2\.0, January.*?END OF TERMS AND CONDITIONS", re.S)
#: What a wheel links statically without saying so, as the Debian package that has its notices.
UNDECLARED = {
    "uvloop": "libuv1",
    "cffi": "libffi8",
    "zstandard": "libzstd1",
    "xxhash": "libxxhash0",
}
#: The notice for each wheel that has no licence file.
NOTICES = {
    "obstore": "Copyright Development Seed. Its metadata declares the MIT licence, whose terms are "
    "at the top of this file.",
}
#: The tools whose scripts and styles are in the manual's site.
IN_THE_SITE = ("furo", "pygments", "snowballstemmer", "sphinx")
SITE_INTRODUCTION = """\
The scripts and styles in /usr/share/doc/repl/html come from the Python packages below. Those
of furo contain Gumshoe, copyright Chris Ferdinandi, and normalize.css, copyright Nicolas Gallagher
and Jonathan Neal. Both have the MIT licence, whose terms are at the top of this file."""


def debian_notices(package: str) -> str:
    """Return the copyright file of an installed Debian package. Exits if it is missing."""
    # Debian 13 has renamed the libraries whose interface depends on the size of time_t.
    for name in (package, f"{package}t64"):
        if (file := DOCUMENTS / name / "copyright").exists():
            return file.read_text().strip()
    sys.exit(
        f"the package quotes {DOCUMENTS / package}/copyright, which is missing:  "
        f"apt install --reinstall {package}"
    )


def section(library: Distribution) -> Iterator[str]:
    """Yield the paragraphs about one library."""
    title = f"{library.name} {library.version}"
    yield f"{'=' * 79}\n{title}\n{'=' * 79}"
    own = [file for file in library.files or () if file.parts[0].endswith(".dist-info")]
    texts = [
        file
        for file in own
        if file.parts[1] == "licenses" or file.name.startswith(("LICEN", "COPYING", "NOTICE"))
    ]
    if not texts and library.name in NOTICES:
        yield NOTICES[library.name]
    elif not texts:
        sys.exit(f"{title} has no licence file, so it cannot be bundled")
    for file in texts:
        yield f"--- {'/'.join(file.parts[1:])}"
        yield APACHE.sub("[/usr/share/common-licenses/Apache-2.0]", file.read_text().strip())
    if package := UNDECLARED.get(library.name):
        yield f"--- It contains the library that Debian has as {package}, with these notices:"
        yield debian_notices(package)
    parts: set[str] = set()
    for file in own:
        if file.parts[1] == "sboms" and file.suffix == ".json":
            parts.update(_components(file.read_text()))
    if parts:
        yield "--- It contains or was built with:\n" + "\n".join(sorted(parts))


def _components(bill: str) -> Iterator[str]:
    """Yield the name, version, licence and authors of each component in a CycloneDX file."""
    for component in json.loads(bill).get("components", ()):
        licences = [
            each.get("expression") or each["license"].get("id") or each["license"]["name"]
            for each in component.get("licenses", ())
        ]
        licences = licences or (["Apache-2.0"] if component["name"] == "openssl" else [])
        name = f"{component['name']} {component.get('version', '')}"
        if missing := [each for each in licences if not has_texts(each)]:
            sys.exit(f"{name} has the licence {missing[0]}, whose text is not in the package")
        notes = [*licences, *filter(None, [component.get("author")])]
        yield f"{name} ({'; '.join(notes)})" if notes else name


def has_texts(expression: str) -> bool:
    """Return whether the licences in `KNOWN` can satisfy an SPDX expression.

    An exception only grants more, so it can be waived.
    """
    text = re.sub(r"\s+WITH\s+[\w.-]+", "", expression)
    while inner := re.search(r"\(([^()]*)\)", text):
        text = text.replace(inner[0], "MIT" if has_texts(inner[1]) else "unknown")
    return any({*choice.split()} - {"AND"} <= KNOWN for choice in text.split(" OR "))


def main(bundled: str, tools: str) -> None:
    libraries = [each for each in distributions(path=[bundled]) if each.name != OWN_NAME]
    libraries.sort(key=lambda library: library.name.lower())
    paragraphs = [Path("LICENSE").read_text().strip(), INTRODUCTION]
    paragraphs.append("\n".join(f"  {each.name} {each.version}" for each in libraries))
    for library in libraries:
        paragraphs += section(library)
    paragraphs += ["=" * 79, Path(__file__).with_name("Unicode-3.0.txt").read_text().strip()]
    paragraphs += ["=" * 79, SITE_INTRODUCTION]
    for name in IN_THE_SITE:
        (tool,) = distributions(name=name, path=[tools])
        paragraphs += section(tool)
    print("\n\n".join(paragraphs))


if __name__ == "__main__":
    if sys.argv[1:] == ["--check"]:
        for each in UNDECLARED.values():
            debian_notices(each)
    else:
        main(*sys.argv[1:])
