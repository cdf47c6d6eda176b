"""Advice as data: the steps that an operator takes next.

A step has its command, its machine and what it would lose. Every layer passes the steps on, and
only the last one turns them into text. docs/development/errors.md says how to write them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, TypedDict

#: What stands between a step's words and its command.
BEFORE_COMMAND: Final = ":  "
#: Three spaces end a command, so that the next step's words cannot be taken for its arguments.
_AFTER_COMMAND: Final = "   "
_AFTER_WORDS: Final = "; "
_BARE_COMMAND: Final = re.compile(r"replctl(?: [\w./@=-]+)+")
STEPS_MAX: Final = 32


class StepJson(TypedDict):
    """A step as JSON. `repl.api.schema.StepStatus` describes the fields."""

    words: str
    command: str
    node: str
    where: str
    loses: str


class AdviceJson(TypedDict):
    """The two fields with which a JSON object gives advice."""

    next: str
    next_steps: list[StepJson]


@dataclass(frozen=True, slots=True)
class Step:
    """One thing to do. Without `node` and `where`, it is done on the machine that advises it."""

    #: When or why to run the command. Without a command, what to do by hand.
    words: str = ""
    command: str = ""
    #: The name of the machine on which to do it.
    node: str = ""
    #: Describes the machines if no one name does, such as "both nodes" or "the primary".
    where: str = ""
    #: The data that it would lose, such as "the unsynced writes". Empty if it is harmless.
    loses: str = ""

    @classmethod
    def of(cls, text: str) -> Step:
        """Return the step for a short form: "WORDS", "WORDS:  COMMAND", or a `replctl` command."""
        if text.startswith("replctl "):
            return cls(command=text)
        words, _, command = text.partition(BEFORE_COMMAND)
        return cls(words, command)

    @property
    def place(self) -> str:
        """The machine's name or description, or ""."""
        return self.node or self.where

    def mapped(self, change: Callable[[str], str]) -> Step:
        """Return the step with `change` applied to each of its texts."""
        return Step(*map(change, (self.words, self.command, self.node, self.where, self.loses)))

    def to_json(self) -> StepJson:
        """Return an element of `next_steps`."""
        return {
            "words": self.words,
            "command": self.command,
            "node": self.node,
            "where": self.where,
            "loses": self.loses,
        }

    def __str__(self) -> str:
        words = self.words
        if self.loses:
            words = f"{words} (this loses {self.loses})" if words else f"to lose {self.loses}"
        if not self.command:
            is_told = not self.place or _has_word(self.words, self.place)
            return words if is_told else f"on {self.place}, {words}"
        if self.place:
            words = _joined_words(words, f"on {self.place}")
        return f"{words}{BEFORE_COMMAND}{self.command}" if words else self.command


@dataclass(frozen=True, slots=True, init=False)
class Advice:
    """The steps, in their order. The words of each say whether it follows or replaces the others.

    A harmless way comes before a step that loses data. `str` gives the text on one line.
    """

    steps: tuple[Step, ...]

    def __init__(self, *parts: Steps) -> None:
        """Join the parts. A text is one step in the short form of `Step.of`, or none if empty."""
        steps: list[Step] = []
        for part in filter(None, parts):
            if isinstance(part, Advice):
                steps += part.steps
            else:
                steps.append(Step.of(part) if isinstance(part, str) else part)
        object.__setattr__(self, "steps", tuple(steps))

    def on(self, node: str) -> Advice:
        """Return the advice that `node` gives, for a reader who may be on any machine."""
        return Advice(*(each if each.place else replace(each, node=node) for each in self))

    def commands_on(self, node: str) -> Advice:
        """Like `on`, for the answer to a relayed request. Words alone may be for the asker."""
        return Advice(*(Advice(each).on(node) if each.command else each for each in self))

    def after(self, words: str) -> Advice:
        """Return the advice with a condition, such as "otherwise", before its first step."""
        if not self.steps:
            return self
        first, *others = self.steps
        return Advice(replace(first, words=_joined_words(words, first.words)), *others)

    def mapped(self, change: Callable[[str], str]) -> Advice:
        """Return the advice with `change` applied to each text of each step."""
        return Advice(*(each.mapped(change) for each in self))

    def to_json(self) -> AdviceJson:
        """Return the fields `next` and `next_steps`."""
        return {"next": str(self), "next_steps": [each.to_json() for each in self]}

    @property
    def stored_steps(self) -> tuple[Step, ...]:
        """The steps to send or store beside the text: none if `from_text` restores them."""
        return () if self == Advice.from_text(str(self)) else self.steps

    @classmethod
    def from_stored(cls, text: str, steps: tuple[Step, ...]) -> Advice:
        """Return the advice that has this text and these `stored_steps`."""
        return cls(*steps) or cls.from_text(text)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Advice:
        """Return the advice of an object that has `next`, and perhaps `next_steps`."""
        given = fields.get("next_steps")
        if isinstance(given, list) and 0 < len(given) <= STEPS_MAX:
            return cls(*(_step_from_json(each) for each in given if isinstance(each, dict)))
        return cls.from_text(str(fields.get("next") or ""))

    @classmethod
    def from_text(cls, text: str) -> Advice:
        """Return advice that has come without its steps, as it does from release 0.5 and earlier.

        Unless the text is a bare command, it stays words, because it may be for other machines.
        """
        if _BARE_COMMAND.fullmatch(text):
            return cls(Step(command=text))
        return cls(Step(text)) if text else cls()

    def __add__(self, more: Steps) -> Advice:
        return Advice(self, more)

    def __iter__(self) -> Iterator[Step]:
        return iter(self.steps)

    def __bool__(self) -> bool:
        return bool(self.steps)

    def __str__(self) -> str:
        text = ""
        for step in self.steps[:-1]:
            text += f"{step}{_AFTER_COMMAND if step.command else _AFTER_WORDS}"
        return f"{text}{self.steps[-1]}" if self.steps else ""


#: What a function takes as advice. A text is one harmless step on the machine that advises it.
Steps = Advice | Step | str
NO_ADVICE: Final = Advice()


def _step_from_json(fields: Mapping[str, Any]) -> Step:
    return Step(**{key: str(fields.get(key) or "") for key in StepJson.__annotations__})


def _joined_words(first: str, second: str) -> str:
    """Join two parts of a sentence. No comma follows a lone conjunction."""
    separator = " " if first in ("or", "then", "and", "first") else ", "
    return separator.join(filter(None, (first, second)))


def _has_word(text: str, word: str) -> bool:
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None
