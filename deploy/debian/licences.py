"""Print the package's copyright file: the project's licence, and that of everything it bundles.

    licences.py BUNDLED-SITE-PACKAGES TOOLS-SITE-PACKAGES

It fails if a bundled library has neither a licence file nor a notice here.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path

OWN_NAME = "repl-nbd"
INTRODUCTION = """\
The Python libraries below are in /usr/lib/repl, as their authors publish them. The source of each
is in the Python Package Index under that name and version. The compiled modules of repl also
contain the runtime of mypyc, which is a part of mypy.

On Debian, /usr/share/common-licenses has the Apache, GPL and LGPL licences in full."""
#: What a wheel links statically without saying so in its own metadata.
UNDECLARED = {
    "uvloop": "libuv (MIT; copyright the libuv project contributors, Joyent, Inc. and others)",
    "cffi": "libffi (MIT; copyright Red Hat, Inc. and others)",
    "zstandard": "zstd (BSD-3-Clause; copyright Meta Platforms, Inc. and affiliates)",
}
#: The notice for each wheel that has no licence file.
NOTICES = {
    "obstore": "Copyright Development Seed. Its metadata declares the MIT licence, whose terms are "
    "at the top of this file.",
}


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
        yield file.read_text().strip()
    parts = {UNDECLARED[library.name]} if library.name in UNDECLARED else set()
    for file in own:
        if file.parts[1] == "sboms" and file.suffix == ".json":
            parts.update(_components(file.read_text()))
    if parts:
        yield "--- It contains or was built with:\n" + "\n".join(sorted(parts))


def _components(bill: str) -> Iterator[str]:
    """Yield the name, version and licence of each component in a CycloneDX bill of materials."""
    for component in json.loads(bill).get("components", ()):
        licences = [
            each.get("expression") or each["license"].get("id") or each["license"]["name"]
            for each in component.get("licenses", ())
        ]
        licences = licences or (["Apache-2.0"] if component["name"] == "openssl" else [])
        name = f"{component['name']} {component.get('version', '')}"
        yield f"{name} ({', '.join(licences)})" if licences else name


def main(bundled: str, tools: str) -> None:
    libraries = [each for each in distributions(path=[bundled]) if each.name != OWN_NAME]
    libraries += distributions(name="mypy", path=[tools])
    libraries.sort(key=lambda library: library.name.lower())
    paragraphs = [Path("LICENSE").read_text().strip(), INTRODUCTION]
    paragraphs.append("\n".join(f"  {each.name} {each.version}" for each in libraries))
    for library in libraries:
        paragraphs += section(library)
    print("\n\n".join(paragraphs))


if __name__ == "__main__":
    main(*sys.argv[1:])
