"""A reason is a name with fields. This module turns it into a sentence and a next step.

A template reads "what happened → the next step", and either half may be missing. It is a format
string over the fields. Beside Python's own formats it may use these:

- `{cause}` and `{cause:next}`: the sentence and the next step of a nested reason.
- `{names:, }`: a list, joined by the text after the colon.
- `{count:size}`, `{count:rate}` and `{by:operator}`: see `_FORMATS`.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from repl.messages.units import format_rate, format_size
from repl.messages.wording.subjects import joined

TEMPLATES: Final[dict[str, str]] = {
    **joined("TEMPLATES"),
    "quoted": "{why} → {next_step}",
    "several": "{parts:sentences} → {parts:steps}",
    "clauses": "{parts:; } → {parts:steps}",
}


@dataclass(frozen=True, slots=True)
class Reason:
    """Why something is so. Code branches on `name` and `fields`, never on the words."""

    name: str
    fields: Mapping[str, Any]

    @property
    def why(self) -> str:
        return fill(TEMPLATES[self.name].partition("→")[0].rstrip(), self.fields)

    @property
    def next_step(self) -> str:
        return fill(TEMPLATES[self.name].partition("→ ")[2], self.fields)

    @property
    def words(self) -> tuple[str, str]:
        """The sentence and the next step."""
        return self.why, self.next_step


def fill(text: str, fields: Mapping[str, Any]) -> str:
    """Put the fields into one half of a template."""
    return _FORMATTER.vformat(text, (), fields)


def reason(name: str, /, **fields: Any) -> Reason:
    """Return the reason with this name in `TEMPLATES`."""
    return Reason(name, fields)


def quoted(why: str = "", next_step: str = "") -> Reason:
    """Return a reason that was worded elsewhere: by the peer, the supervisor or the store."""
    return reason("quoted", why=why, next_step=next_step)


def several(*parts: Reason) -> Reason:
    """Return one reason that gives each part as a whole sentence, and all their next steps."""
    return reason("several", parts=parts)


def operator(by: str) -> str:
    """Describe the operator who gave a command. `by` is e.g. "uid 0", or empty if unknown."""
    return f"an operator ({by})" if by else "an operator"


def _sentence(part: Reason) -> str:
    if not (text := part.why):
        return ""
    first = text.split()[0]
    # The name of a node, a volume or an engine keeps its case.
    if first.isalpha() and not _has_value(part, first):
        text = text[0].upper() + text[1:]
    return text if text.endswith(".") else f"{text}."


def _has_value(field: object, word: str) -> bool:
    if isinstance(field, Reason):
        field = list(field.fields.values())
    if isinstance(field, list):
        return any(_has_value(each, word) for each in field)
    return field == word


def _steps(parts: Iterable[Reason]) -> str:
    """Join the next steps. One that ends with a colon introduces the following one."""
    return "; ".join(filter(None, (part.next_step for part in parts))).replace(":; ", ": ")


_FORMATS: Final[dict[str, Callable[[Any], str]]] = {
    "size": format_size,
    "rate": format_rate,
    "operator": operator,
    "next": lambda cause: cause.next_step,
    "sentences": lambda parts: " ".join(filter(None, map(_sentence, parts))),
    "steps": _steps,
}


class _Formatter(string.Formatter):
    def format_field(self, value: Any, format_spec: str) -> str:
        if format_spec in _FORMATS:
            return _FORMATS[format_spec](value)
        if isinstance(value, list):
            return format_spec.join(self.format_field(each, "") for each in value)
        return value.why if isinstance(value, Reason) else format(value, format_spec)


_FORMATTER: Final = _Formatter()
