"""The first copy to a blank replica continues after an interruption, or else starts again."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import pytest

from repl.core import actions
from repl.core.handshake.decision import decide
from repl.core.model.pins import Trust
from repl.core.model.record import PeerRecord, VolumeRecord
from repl.core.model.throttle import ThrottleSettings
from repl.core.wire import Type
from tests.core.pair_of_cores import SIZE, Metadata, Node, Pair, data, established_pair

#: Sixteen seconds for the volume. The target syncs every five.
SLOW = ThrottleSettings(rate_bytes_per_s=SIZE // 16)


def half_copied(blank_id: int = 33) -> Pair:
    """Return a primary alpha that is full of data, and a blank beta that has synced a part."""
    pair = established_pair()
    pair.alpha.write(0, data(7, SIZE))
    pair.advance(6)
    pair.cut()
    pair.beta.metadata = Metadata(VolumeRecord(blank_id, SIZE, peers=(PeerRecord("alpha"),)))
    pair.beta.disk = bytearray(SIZE)
    pair.beta.durable = bytes(SIZE)
    pair.beta.boot("boot-1")
    pair.alpha.ask(actions.SetThrottle(SLOW))
    while pair.alpha.peer_state.source is None:
        pair.cut()
        pair.connect()
        pair.run()
    pair.advance(8)
    assert 0 < pair.alpha.peer_state.source.remaining_bytes < SIZE
    return pair


def finish(pair: Pair) -> dict:
    """Reconnect, and run the copy to its end. Return the fields of its RESYNC_STARTED."""
    pair.cut()
    pair.alpha.ask(actions.SetThrottle(ThrottleSettings()))
    pair.connect()
    pair.advance(6)
    assert pair.alpha.peer_state.is_established
    assert pair.alpha.disk == pair.beta.durable
    return pair.alpha.event("RESYNC_STARTED").fields


def test_a_copy_continues_with_what_was_left_when_the_link_dropped():
    pair = half_copied()
    left_bytes = pair.alpha.peer_state.source.remaining_bytes
    started = finish(pair)
    assert (started["rule"], started["bytes"]) == ("copy-resumes", left_bytes)


@pytest.mark.parametrize("power_loss", [False, True])
def test_a_copy_continues_after_a_crash_of_its_target(power_loss):
    pair = half_copied()
    pair.restart(pair.beta, power_loss=power_loss)
    assert finish(pair)["rule"] == "copy-resumes"


def test_a_copy_continues_after_a_crash_of_its_source():
    pair = half_copied()
    pair.alpha.write(0, data(8))
    pair.run()
    pair.restart(pair.alpha)
    assert finish(pair)["rule"] == "copy-resumes"


def test_a_write_to_the_copied_part_reaches_a_target_that_was_away():
    pair = half_copied()
    pair.cut()
    pair.alpha.write(0, data(9))
    pair.advance(6)
    finish(pair)
    assert pair.beta.disk.startswith(data(9))


def test_a_resumed_target_syncs_what_it_has_acknowledged_before_it_is_ready():
    pair = half_copied()
    pair.cut()
    pair.beta.hold_syncs = True
    pair.beta.sent.clear()
    pair.connect()
    pair.run()
    assert Type.READY not in [header.type for header in pair.beta.sent]


def test_interruptions_leave_no_intents_that_a_crash_would_compare_again():
    pair = half_copied()
    pair.cut()
    assert pair.beta.volume.state.intents.suspect.count
    pair.connect()
    pair.run()
    assert not pair.beta.volume.state.intents.suspect.count


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_a_copy_starts_again_if_a_backing_may_be_an_older_image(name):
    pair = half_copied()
    pair.cut()
    getattr(pair, name).boot("boot-1", trust=Trust.DATED)
    started = finish(pair)
    assert (started["rule"], started["bytes"]) == ("one-fresh", SIZE)


def test_a_copy_starts_again_after_a_disk_error_of_its_target():
    pair = half_copied()
    pair.beta.begin_turn().disk_failed("write: EIO")
    pair.run()
    pair.restart(pair.beta)
    assert finish(pair)["rule"] == "one-fresh"


def image_of(node: Node) -> tuple[Metadata, bytes]:
    return deepcopy(node.metadata), node.durable


@pytest.mark.parametrize("blank_id", [3, 33], ids=["target-makes-tokens", "source-makes-tokens"])
def test_a_copy_starts_again_if_its_target_is_restored_from_an_image(blank_id):
    pair = half_copied(blank_id)
    metadata, content = image_of(pair.beta)
    pair.alpha.write(0, data(9))
    pair.advance(6)
    pair.cut()
    pair.beta.metadata = metadata
    pair.beta.disk = bytearray(content)
    pair.beta.boot("boot-2")
    assert finish(pair)["rule"] == "one-fresh"


def test_a_copy_starts_again_beside_a_release_that_cannot_resume():
    pair = half_copied()
    source, target = (node.session._build_hello() for node in pair.nodes)
    assert decide(source, target).rule == "copy-resumes"
    assert decide(source, replace(target, is_copy_resumable=None)).rule == "one-fresh"
    assert decide(replace(source, is_copy_resumable=None), target).rule == "one-fresh"
