"""Progress is never negative and never complete before the copy is."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.api.progress import line, of_resync, percent
from repl.api.schema import PeerStatus, ResyncStatus
from repl.api.status import read_volume
from repl.cli.render import progress
from tests.cli import recorded

ANY_NUMBER = st.one_of(
    st.integers(), st.floats(), st.none(), st.booleans(), st.text(max_size=3), st.just(10**400)
)


def resyncing_peer(**fields: Any) -> tuple[PeerStatus, ResyncStatus]:
    """Return the peer of a volume whose `resync` has `fields`, as the command line reads it."""
    peer = read_volume(recorded.resyncing(**fields))["peers"][0]
    assert peer["resync"] is not None
    return peer, peer["resync"]


@given(
    done_bytes=ANY_NUMBER,
    remaining_bytes=ANY_NUMBER,
    rate_bytes_per_s=ANY_NUMBER,
    eta_s=ANY_NUMBER,
)
def test_progress_is_at_least_zero_and_below_a_hundred(**fields: Any) -> None:
    peer, resync = resyncing_peer(**fields)
    share = percent(resync)
    assert 0 <= share < 100
    text = line(resync, of_resync(peer, resync))
    assert "100.0 %" not in text
    assert not any(part.startswith("-") and part[1:2].isdigit() for part in text.split())
    assert "nan" not in text and "inf" not in text


@given(done_bytes=st.integers(0, 2**63), remaining_bytes=st.integers(1, 2**63))
def test_unfinished_bar_always_has_room_left(done_bytes: int, remaining_bytes: int) -> None:
    _, resync = resyncing_peer(done_bytes=done_bytes, remaining_bytes=remaining_bytes)
    for unicode in (True, False):
        drawn = progress.bar(percent(resync), unicode)
        assert drawn != progress.bar(100.0, unicode)
        assert len(drawn) == progress.BAR_CELLS + (0 if unicode else 2)
        assert unicode or drawn.isascii()


@given(st.lists(st.integers(0, 2**50), min_size=2, max_size=20))
def test_more_done_never_shows_less(done: list[int]) -> None:
    shares = [
        percent(resyncing_peer(done_bytes=d, remaining_bytes=2**50 - d)[1]) for d in sorted(done)
    ]
    assert shares == sorted(shares)


@pytest.mark.parametrize(
    ("done_bytes", "remaining_bytes", "share"), [(5, 0, 99.9), (10**15, 1, 99.9), (0, 0, 0.0)]
)
def test_share_at_the_ends(done_bytes: int, remaining_bytes: int, share: float) -> None:
    _, resync = resyncing_peer(done_bytes=done_bytes, remaining_bytes=remaining_bytes)
    assert percent(resync) == share
