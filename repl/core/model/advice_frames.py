"""Advice in a control frame: its text, which every release reads, and its steps."""

from __future__ import annotations

from dataclasses import fields as fields_of
from typing import Any

from repl.core.wire import Fields
from repl.messages.steps import STEPS_MAX, Advice, Step


def to_frame(advice: Advice, characters_max: int) -> dict[str, Any]:
    """Return `next`, and `next_steps` if it adds something. Long advice is cut, and stays text."""
    text = str(advice)
    if len(text) > characters_max or not advice.stored_steps:
        return {"next": text[:characters_max]}
    return dict(advice.to_json())


def from_frame(fields: Fields, characters_max: int) -> Advice:
    """Invert `to_frame`. Raises `PeerError`."""
    text = fields.text("next", characters_max)
    given = fields.objects("next_steps", STEPS_MAX) if fields.has("next_steps") else []
    steps = (
        Step(**{key.name: each.text(key.name, characters_max) for key in fields_of(Step)})
        for each in given
    )
    return Advice.from_stored(text, tuple(steps))
