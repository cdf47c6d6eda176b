"""Command lines: their parts, and finding them in what `replctl` has printed."""

import re
import shlex
from dataclasses import dataclass

_FLAGS = {"--all", "--as-is", "--background", "--discard", "--enable", "--no-enable", "--if-lost"}
_FLAGS |= {"--lose-data", "--purge", "--deleted", "--overrule", "--dry-run", "--help"}
_GROUPS = ("backup", "snapshot", "volume", "node", "disk")
#: A command follows two spaces, and ends before the next sentence or step.
_COMMAND = re.compile(r"(?:on (\w\d):|[^ (])  replctl (.+?)(?=;|  |\.?$|\. | &&)", re.MULTILINE)


@dataclass(frozen=True)
class Line:
    """What follows `replctl`. `node` is where it is to be typed, or "" for any node."""

    cluster: str
    text: str
    node: str = ""

    @property
    def words(self):
        return shlex.split(self.text)

    @property
    def verb(self):
        return " ".join(self.words[: 1 + (self.words[0] in _GROUPS)])

    @property
    def arguments(self):
        return self._parts()[0]

    @property
    def options(self):
        return self._parts()[1]

    def _parts(self):
        arguments = []
        options = {}
        rest = iter(self.words[len(self.verb.split()) :])
        for word in rest:
            if word.startswith("--"):
                options[word] = word in _FLAGS or next(rest, "")
            else:
                arguments.append(word)
        return arguments, options


def lines_in(text, cluster):
    """Return the commands that a text advises, in its order."""
    return [Line(cluster, command, node) for node, command in _COMMAND.findall(text)]
