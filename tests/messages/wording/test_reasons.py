"""What the core's reasons must say, where no field says it."""

from __future__ import annotations

import pytest

from repl.messages.wording.reasons import TEMPLATES
from tests.messages.templates import advice_text_of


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
    assert why in TEMPLATES[name].why and next_step in advice_text_of(TEMPLATES[name])
