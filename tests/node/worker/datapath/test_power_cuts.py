"""Whatever step of a real engine the power is cut at, nothing promised is lost.

Every sync that the run needs is taken out of the recording once: the judge must notice each. Which
those are, and what proves the others, is in `tests/syncs.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from dataclasses import replace
from itertools import product, takewhile
from pathlib import Path

import pytest

from nbdserver.disk.order import Order
from repl.core.replication import checkpoint
from tests.node import recorded_pair
from tests.node.power_cuts import BLOCK_BYTES, Asked, Begun, Judge, Recording, Replied, Written
from tests.node.recorded_pair import NODES, SIZE_BYTES, RecordedPair, Tape
from tests.sim.violation import Violation
from tests.syncs import PROOFS, RECORDED

#: So many writes are asked for at once, of which a part overlaps another one.
DEPTH = 96
HOT_BLOCKS = 64
#: Intents are cleared soon, so that a run meets that often.
CHECKPOINT_INTERVAL_S = 0.3


async def run_pair(pair: RecordedPair) -> None:
    """A volume's life: first contact, alone, joined again, the other one primary, a clean stop."""
    choice = random.Random(1)
    pair.start()
    pair.connect()
    await pair.established()
    await pair.promote("alpha")
    await load(pair, choice)
    await pair.zero(range(100, 140))
    await pair.write(*range(700, 720))  # a trim of holes would change nothing
    await at_rest(pair)
    await pair.write(2, 800)
    await pair.flush()
    pair.cut()
    await pair.write(1, 4, 900)
    await pair.zero(range(700, 720), trim=True)
    await pair.flush()
    await pair.at_rest("alpha")
    await pair.write(4, 1200, fua=True)
    pair.connect()
    await pair.established()
    await load(pair, choice)
    await pair.demote("alpha")
    await pair.promote("beta")
    await pair.write(3, 4, 1201)
    await pair.stop("alpha")
    await pair.write(3, 1300)
    await pair.flush()
    pair.open("alpha")
    pair.engines["alpha"].start()
    pair.connect()
    await pair.established()
    await load(pair, choice)
    await at_rest(pair)


async def load(pair: RecordedPair, choice: random.Random) -> None:
    """Many writes in flight, all over the volume and in a few blocks, and flushes among them."""
    anywhere = choice.choices(range(SIZE_BYTES // BLOCK_BYTES), k=DEPTH // 2)
    await asyncio.gather(
        pair.write(*anywhere),
        pair.flush(),
        pair.write(*choice.choices(range(HOT_BLOCKS), k=DEPTH // 4)),
        pair.write(*choice.choices(range(HOT_BLOCKS), k=DEPTH // 4), fua=True),
        pair.flush(),
    )


async def at_rest(pair: RecordedPair) -> None:
    for name in NODES:
        await pair.at_rest(name)


def record(folder: Path, *, direct: bool, shuffled: bool) -> Recording:
    loop = asyncio.new_event_loop()
    tape = Tape()
    with contextlib.ExitStack() as stack:
        stack.callback(loop.close)
        monkeypatch = stack.enter_context(pytest.MonkeyPatch.context())
        monkeypatch.setattr(checkpoint, "CHECKPOINT_INTERVAL_S", CHECKPOINT_INTERVAL_S)
        pair = RecordedPair(folder, loop, tape, direct=direct, shuffled=shuffled)
        stack.callback(pair.close)
        tape.install(monkeypatch)
        loop.run_until_complete(run_pair(pair))
        assert all(ring.overtakings for ring in pair.rings.values() if direct)
        return replace(pair.recording, events=list(tape.events))


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Recording:
    return record(tmp_path_factory.mktemp("recorded"), direct=False, shuffled=False)


@pytest.mark.parametrize(
    ("direct", "shuffled"),
    [
        pytest.param(True, True, id="direct-ring"),
        pytest.param(True, False, id="direct-threads", marks=pytest.mark.slow),
        pytest.param(False, True, id="writeback-ring", marks=pytest.mark.slow),
    ],
)
def test_a_power_cut_loses_nothing_when_the_disk_completes_out_of_order(
    tmp_path: Path, direct: bool, shuffled: bool
) -> None:
    Judge(record(tmp_path, direct=direct, shuffled=shuffled)).judge()


@pytest.mark.slow
def test_a_sync_that_does_not_wait_for_earlier_frames_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either the core's own checks end the run, or the judge finds the loss."""
    monkeypatch.setattr(Order, "add_sync", lambda *_: True)
    monkeypatch.setattr(recorded_pair, "DEADLINE_S", 10.0)
    with pytest.raises((Violation, AssertionError)):
        Judge(record(tmp_path, direct=True, shuffled=True)).judge()


@pytest.mark.covers("field/activity-log-off")
def test_a_power_cut_at_any_step_loses_nothing_promised(recording: Recording) -> None:
    in_flight = deepest = 0
    for event in recording.events:
        in_flight += isinstance(event, Asked) - isinstance(event, Replied)
        deepest = max(deepest, in_flight)
    assert in_flight == 0 and deepest > DEPTH // 3
    Judge(recording).judge()


@pytest.mark.slow
@pytest.mark.covers("field/local-flush", "field/failed-flush")
def test_no_sync_can_be_left_out_unnoticed(recording: Recording) -> None:
    needed = {place for place, proof in PROOFS.items() if proof == RECORDED}
    syncs = set(product(NODES, needed))
    assert syncs <= recording.syncs()
    unnoticed = []
    for node, place in sorted(syncs):
        try:
            Judge(recording.without_sync(node, place)).judge()
        except Violation:
            continue
        unnoticed.append((node, place))
    assert unnoticed == []


@pytest.mark.parametrize("node", NODES)
def test_a_reply_before_a_member_has_the_write_is_noticed(recording: Recording, node: str) -> None:
    events = list(recording.events)
    asked = next(event for event in events if isinstance(event, Asked) and event.blocks)
    events.remove(Replied(asked.cookie))
    written = next(
        event
        for event in events
        if isinstance(event, Written)
        and event.node == node
        and set(asked.blocks) <= set(event.blocks)
    )
    events.insert(events.index(written), Replied(asked.cookie))
    with pytest.raises(Violation, match=f"{node} does not have it|does not say so"):
        Judge(replace(recording, events=events)).judge()


@pytest.mark.parametrize(("newer", "problem"), [(-1, "may lack block"), (1, "in no map")])
def test_a_write_that_reaches_one_replica_only_is_noticed(
    recording: Recording, newer: int, problem: str
) -> None:
    events = list(recording.events)
    asked = [event for event in events if isinstance(event, Asked)]
    # The last one before the first zeroing: soon after it the pair comes to rest.
    last = [
        event for event in takewhile(lambda event: len(event.blocks) < 2, asked) if event.blocks
    ]
    ((block, version),) = last[-1].blocks
    blocks = ((block, version + newer),)
    place = events.index(Replied(last[-1].cookie)) + 1
    events[place:place] = [Begun("alpha", blocks), Written("alpha", blocks)]
    with pytest.raises(Violation, match=problem):
        Judge(replace(recording, events=events)).judge()
