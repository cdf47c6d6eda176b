"""What the core's reasons must say, where no field says it."""

from __future__ import annotations

import pytest

from repl.messages.wording.reasons import TEMPLATES


@pytest.mark.parametrize(
    ("name", "why", "next_step"),
    [
        ("full-primary", "no space is left", "free space"),
        ("full-secondary", "no space is left", "free space"),
        ("no-common-contact", "restored from a backup", ""),
        ("outdated", "", "start the peer"),
    ],
)
def test_reason_names_its_cause_and_the_harmless_way(name: str, why: str, next_step: str) -> None:
    first, _, second = TEMPLATES[name].partition("→")
    assert why in first and next_step in second
