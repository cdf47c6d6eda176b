"""How the manual marks the commands that a test runs: by a comment directly before a fence.

    <!-- run: alpha -->              the fence's commands run on alpha, must end with status 0
    <!-- run: beta, exit 5 -->       … and must end with exit status 5
    <!-- file: alpha /etc/x.toml --> the fence's text is that file on alpha
    <!-- crash: alpha -->            no fence: alpha crashes and reboots here

The guides for three machines also know the machine `witness`, and these markers without a fence:

    <!-- power-off: alpha -->        alpha loses its power, once a failover would work
    <!-- boot: alpha -->             alpha boots, and starts its enabled units
    <!-- reinstall: beta -->         beta loses its power and its disk, and boots blank

Markers are carried out in the order in which they stand. A fence of language `sh` or `bash` is one
script (`bash -euo pipefail`). In a fence of language `console` the lines that begin with `$ ` are
the script and all others are what it prints, for the reader. The comments do not show on a page.
A marker that is malformed, or not followed by a fence, is an error rather than silently ignored.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

NODES = ("alpha", "beta")
MACHINES = (*NODES, "witness")
#: The pages for two nodes, in the order of execution. Each starts where the previous one ended.
PAIR_PAGES = (
    "docs/two-nodes.md",
    "docs/operations/daily.md",
    "docs/operations/status.md",
    "docs/operations/verify.md",
    "docs/operations/split-brain.md",
    "docs/operations/undo.md",
    "docs/operations/tls.md",
    "docs/operations/mounting.md",
    "docs/operations/grow.md",
)
#: A page whose commands run on a cluster with automatic failover, apart from the others.
FAILOVER_PAGE = "docs/operations/failover.md"
#: The same for a cluster with a blank volume and a `mount:` service.
SERVICES_PAGE = "docs/operations/services.md"
#: The same for three machines. The README's guide starts on blank machines of its own.
CLUSTER_PAGES = ("docs/getting-started.md", "docs/operations/cluster.md")
PAGES = ("README.md", *PAIR_PAGES, *CLUSTER_PAGES)
_KINDS = "run|file|crash|power-off|boot|reinstall"
_MARKER = re.compile(rf"<!--\s*(?P<kind>{_KINDS})\s*:\s*(?P<rest>.*?)\s*-->\s*")
_RUN = re.compile(r"(?P<node>\w+)(?:\s*,\s*exit\s+(?P<exit>\d+))?")
_FILE = re.compile(r"(?P<node>\w+)\s+(?P<path>/\S+)")
_FENCE = re.compile(r"```(?P<language>\w*)\s*")


class ReadmeMalformed(ValueError):
    """A marker is invalid. The message names its line."""


@dataclass(frozen=True)
class Step:
    """One thing to do: `kind` is the marker's word; `text` the script or the file's content."""

    line: int
    kind: str
    node: str
    text: str = ""
    path: str = ""
    exit_status: int = 0


def steps_of(markdown: str) -> list[Step]:
    """Return the marked steps in order. Raises `ReadmeMalformed`."""
    lines = markdown.splitlines()
    steps = []
    for index, line in enumerate(lines):
        marker = _MARKER.fullmatch(line.strip())
        if marker is not None:
            steps.append(_step(lines, index, marker["kind"], marker["rest"]))
        elif re.match(rf"\s*<!--\s*({_KINDS})\b", line):
            raise ReadmeMalformed(f"line {index + 1}: not a marker: {line.strip()}")
    return steps


def _step(lines: list[str], index: int, kind: str, rest: str) -> Step:
    pattern = {"run": _RUN, "file": _FILE}.get(kind, re.compile(r"(?P<node>\w+)"))
    fields = pattern.fullmatch(rest)
    if fields is None or fields["node"] not in MACHINES:
        raise ReadmeMalformed(f"line {index + 1}: {kind} of what and where? {rest!r}")
    node = fields["node"]
    if kind not in ("run", "file"):
        return Step(index + 1, kind, node)
    language, body = _fence_at(lines, index + 1)
    if kind == "file":
        return Step(index + 1, kind, node, "\n".join(body) + "\n", fields["path"])
    if language == "console":
        body = [line.removeprefix("$ ") for line in body if line.startswith("$ ")]
    elif language not in {"sh", "bash"}:
        raise ReadmeMalformed(f"line {index + 2}: a fence to run is sh, bash or console")
    return Step(index + 1, kind, node, "\n".join(body), exit_status=int(fields["exit"] or 0))


def _fence_at(lines: list[str], index: int) -> tuple[str, list[str]]:
    opening = _FENCE.fullmatch(lines[index]) if index < len(lines) else None
    if opening is None:
        raise ReadmeMalformed(f"line {index + 1}: a fence must follow its marker directly")
    for end in range(index + 1, len(lines)):
        if lines[end].strip() == "```":
            return opening["language"], lines[index + 1 : end]
    raise ReadmeMalformed(f"line {index + 1}: the fence has no end")
