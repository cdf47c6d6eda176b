"""The arming that a primary lends to its new secondary, in a STATUS frame."""

import pytest

from repl.core.model.failover import LentArming, LogPosition
from repl.core.wire import Fields, PeerError


@pytest.mark.parametrize("position", [None, LogPosition((1 << 64) - 1, 2, 3, 4, 5)])
def test_it_arrives_unchanged(position):
    lent = LentArming('{"serial":1}', position)
    assert LentArming.from_frame(Fields("STATUS", lent.to_frame())) == lent


@pytest.mark.parametrize("text", ["", "1,2,3,4", "1,2,3,4,-5", "1,2,3,4,x"])
def test_a_garbled_position_breaks_the_protocol(text):
    with pytest.raises(PeerError):
        LentArming.from_frame(Fields("STATUS", {"armed_at": "{}", "armed_position": text}))
