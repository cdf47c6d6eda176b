"""Word a node's own next step for a reader who may be on any machine."""

from __future__ import annotations

import re
from collections.abc import Iterable

#: What separates the parts of a step. The group keeps it in the result of `split`.
_BREAK = re.compile(r"(; +| {3,})")
#: The colon before a command.
_COMMAND = re.compile(r":(?=  \S| replctl )")


def on_node(node: str, step: str, others: Iterable[str] = ()) -> str:
    """Return the step that `node` advises, so that each part names the machine that it is for.

    Usually that is "on NODE:  STEP". A step that begins on one of the `others`, such as "start
    repld on alpha", gets `node` only before those of its commands that name no machine.
    """
    if not step:
        return ""
    names = "|".join(re.escape(each) for each in (node, *others) if each)
    place = re.compile(rf"^on |\b(?:on|bring|start) (?:{names})(?![\w-])")
    parts = _BREAK.split(step)
    if not place.search(_words_of(parts[0])):
        return f"on {node}:  {step}"

    def placed(part: str) -> str:
        if place.search(_words_of(part)):
            return part
        if part.startswith("replctl "):
            return f"on {node}:  {part}"
        return _COMMAND.sub(f", on {node}:", part, count=1)

    return "".join(map(placed, parts))


def _words_of(part: str) -> str:
    """Return what comes before the command. A command's own arguments name no place."""
    return "" if part.startswith("replctl ") else _COMMAND.split(part)[0]
