"""Limits by name: what is taken, what is refused and in which words."""

from __future__ import annotations

import dataclasses

import pytest

from nbdserver import limits
from nbdserver.limits import LimitInvalid, Limits


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("clients", "16", 16),
        ("total_bytes", "64MiB", 64 << 20),
        ("total_bytes", "1 GiB", 1 << 30),
        ("total_bytes", "67108864", 64 << 20),
        ("handshake_deadline_s", "2.5", 2.5),
        ("idle_s", "0", 0),
        ("option_bytes", " 64KiB ", 64 << 10),
    ],
)
def test_value_is_read_with_its_unit(name: str, text: str, value: float) -> None:
    assert limits.parse(name, text) == value
    assert getattr(limits.make({name: value}), name) == value


@pytest.mark.parametrize(
    ("name", "texts"),
    [
        ("clientz", ["1"]),
        ("clients", ["0", "2.5", "1KiB", "-1"]),
        ("held", ["0"]),
        ("total_bytes", ["1MiB", "64 MB"]),
        ("handshake_deadline_s", ["soon", "nan", "99999"]),
        ("in_flight_bytes", ["1MiB"]),
    ],
)
def test_value_that_cannot_be_is_refused(name: str, texts: list[str]) -> None:
    for text in texts:
        with pytest.raises(LimitInvalid, match=name):
            limits.parse(name, text)


def test_no_limit_can_be_made_that_would_stop_every_request() -> None:
    for change in (
        {"in_flight_bytes": 1 << 20},
        {"in_flight_requests": 0},
        {"buffer_bytes": 1},
        {"held": 0},
    ):
        with pytest.raises(LimitInvalid):
            limits.make(change)
        with pytest.raises(LimitInvalid):
            dataclasses.replace(Limits(), **change)


def test_table_shows_every_limit_with_default_and_meaning() -> None:
    lines = limits.table().splitlines()
    assert [line.split()[0] for line in lines] == list(limits.names())
    assert all(
        limits.text_of(name) in line for name, line in zip(limits.names(), lines, strict=True)
    )
    assert any("256 MiB" in line for line in lines)
