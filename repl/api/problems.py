"""Putting advice into the objects of the status, which have its text and its steps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar, cast

from repl.api.schema import ProblemStatus
from repl.messages.steps import Advice, Steps

_Object = TypeVar("_Object", bound=Mapping[str, Any])


def problem_status(code: str, why: str, advice: Steps, node: str = "") -> ProblemStatus:
    """Return a problem. `node` is given for a blocker or an ailment."""
    problem: ProblemStatus = {"code": code, "why": why, "next": ""}
    if node:
        problem["node"] = node
    return with_advice(problem, advice)


def with_advice(status: _Object, advice: Steps) -> _Object:
    """Return a copy of an object that has `next`, with this advice in place of its own."""
    return cast(_Object, {**status, **Advice(advice).to_json()})


def relayed_from(node: str, reply: _Object) -> _Object:
    """Return a copy of another node's reply, whose advised commands name their machine."""
    return cast(_Object, _placed(node, reply))


def _placed(node: str, value: object) -> object:
    if isinstance(value, list):
        return [_placed(node, each) for each in value]
    if not isinstance(value, dict):
        return value
    fields = {key: _placed(node, each) for key, each in value.items()}
    # A blocker may be a peer's. `advice_of_blocker` places that one's steps.
    if not isinstance(fields.get("next"), str) or fields.get("node") not in (None, "", node):
        return fields
    advice = Advice.from_json(fields)
    placed = advice.commands_on(node)
    return fields if placed == advice else with_advice(fields, placed)
