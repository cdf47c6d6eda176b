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
