"""A reason is a name with fields. This module turns it into a sentence and advice.

The texts of a `Template` are format strings over the fields. Beside Python's own formats they may
use these:

- `{cause}`: the sentence of a nested reason. `StepsOf("cause")` gives its steps.
- `{cause:advice}`: its advice as text, for a frame that holds only a sentence.
- `{names:, }`: a list, joined by the text after the colon.
- `{count:size}`, `{count:rate}`, `{since_s:time}` and `{by:operator}`: see `_FORMATS`.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

from repl.messages.steps import Advice, Step, Steps
from repl.messages.units import format_rate, format_size
from repl.messages.wording import StepsOf, Template
from repl.messages.wording.subjects import joined

TEMPLATES: Final[dict[str, Template]] = {
    **{name: Template.of(each) for name, each in joined("TEMPLATES").items()},
    "quoted": Template("{why}", StepsOf("advice")),
    "several": Template("{parts:sentences}", StepsOf("parts")),
    "clauses": Template("{parts:; }", StepsOf("parts")),
}


@dataclass(frozen=True, slots=True)
class Reason:
    """Why something is so. Code branches on `name` and `fields`, never on the words."""

    name: str
    fields: Mapping[str, Any]

    @property
    def why(self) -> str:
        return fill(TEMPLATES[self.name].why, self.fields)

    @property
    def advice(self) -> Advice:
        return advice_of(TEMPLATES[self.name], self.fields)

    @property
    def words(self) -> tuple[str, Advice]:
        """The sentence and the advice."""
        return self.why, self.advice


def fill(text: str, fields: Mapping[str, Any]) -> str:
    """Put the fields into one text of a template."""
    return _FORMATTER.vformat(text, (), fields) if "{" in text else text


def advice_of(template: Template, fields: Mapping[str, Any]) -> Advice:
    """Return the steps of a template, with the fields put in."""
    parts = (
        each.mapped(lambda text: fill(text, fields))
        if isinstance(each, Step)
        else _nested_steps(each, fields)
        for each in template.steps
    )
    return _with_conditions_joined(Advice(*parts))


def _nested_steps(nested: StepsOf, fields: Mapping[str, Any]) -> Advice:
    value = fields[nested.field]
    parts = value if isinstance(value, list | tuple) else [value]
    advice = Advice(*(each.advice if isinstance(each, Reason) else each for each in parts))
    if advice and nested.loses:
        first, *others = advice
        advice = Advice(replace(first, loses=fill(nested.loses, fields)), *others)
    return advice.after(fill(nested.words, fields)).on(fill(nested.node, fields))


def _with_conditions_joined(advice: Advice) -> Advice:
    """Join each step such as "otherwise:" to the one that follows it."""
    joined = Advice()
    for step in reversed(advice.steps):
        if joined and not step.command and step.words.endswith(":"):
            joined = joined.after(step.words.removesuffix(":"))
        else:
            joined = Advice(step, joined)
    return joined


def reason(name: str, /, **fields: Any) -> Reason:
    """Return the reason with this name in `TEMPLATES`."""
    return Reason(name, fields)


def quoted(why: str = "", advice: Steps = "") -> Reason:
    """Return a reason that was worded elsewhere: by the peer, the supervisor or the store."""
    return reason("quoted", why=why, advice=advice)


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


_FORMATS: Final[dict[str, Callable[[Any], str]]] = {
    "time": lambda seconds: datetime.fromtimestamp(seconds, UTC).isoformat(sep=" "),
    "size": format_size,
    "rate": format_rate,
    "operator": operator,
    "advice": lambda cause: str(cause.advice),
    "sentences": lambda parts: " ".join(dict.fromkeys(filter(None, map(_sentence, parts)))),
}


class _Formatter(string.Formatter):
    def format_field(self, value: Any, format_spec: str) -> str:
        if format_spec in _FORMATS:
            return _FORMATS[format_spec](value)
        if isinstance(value, list):
            return format_spec.join(self.format_field(each, "") for each in value)
        return value.why if isinstance(value, Reason) else format(value, format_spec)


_FORMATTER: Final = _Formatter()
