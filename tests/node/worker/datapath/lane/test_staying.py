"""In a real data path, ordinary requests stay in the lane beside odd ones, limits and slowness."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from nbdserver.limits import Limits
from nbdserver.protocol import NBD_CMD_FLAG_NO_HOLE, NBD_CMD_TRIM, NBD_CMD_WRITE_ZEROES
from repl.core.model.io_limits import IoLimits
from repl.core.model.lane import Decline
from repl.core.model.pins import Pins
from repl.core.replication import checkpoint
from repl.disk.replica.samples import Sampler
from repl.node.worker.datapath.lane import driver, handover
from repl.node.worker.datapath.lane.driver import RUN_S_MAX, LaneDriver
from tests.fuzz.lane.client import Client, Request, read, write
from tests.fuzz.lane.pair import Node, Pair, Setup, run_pair
from tests.support.failing_disk import FailingDisk

BLOCK = 4096
MIB = 1 << 20
#: As in repl/lane/slots.c.
SMALL_SLOTS = 128
WRITES = [write(2 * number * BLOCK, bytes([number]) * BLOCK) for number in range(1, 17)]
ODD = {
    "trim": Request(NBD_CMD_TRIM, 0, BLOCK + 512),
    "zeroes": Request(NBD_CMD_WRITE_ZEROES, 0, BLOCK, NBD_CMD_FLAG_NO_HOLE),
    "unaligned": write(1, b"u" * 100),
}


@pytest.fixture(params=["uvloop", "asyncio"])
def setup(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Setup:
    """A pair without pins, whose writes would leave too. Its lanes never go to sleep."""
    monkeypatch.setattr(Pins, "end_round", lambda pins: [])
    monkeypatch.setattr(Pins, "begin_round", lambda pins, _is_busy: None)
    monkeypatch.setattr(Sampler, "_seed_pins", lambda sampler: None)
    monkeypatch.setattr(driver, "IDLE_S", 1000.0)
    return Setup(event_loop=request.param, limits=Limits(in_flight_requests=1024))


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[FailingDisk]:
    with FailingDisk.make(tmp_path) as made:
        yield made
        made.release()


async def warm_client(pair: Pair) -> Client:
    client = pair.client()
    await pair.warm_up(client)
    return client


def send_together(client: Client, requests: list[Request]) -> None:
    for request in requests:
        client.ask(request, cuts=False)


async def hold_in_lane(pair: Pair, client: Client, requests: list[Request]) -> None:
    """Send writes, and keep their frames from the secondary."""
    pair.alpha_tap.end.pause_reading()
    send_together(client, requests)
    lane = pair.alpha.volume.state.lane
    count = min(len(requests), SMALL_SLOTS)
    await pair.until(lambda: len(lane.spans()) == count, "the lane has begun the writes")


def declined_since(node: Node, before: Counter[Decline]) -> int:
    return (node.share.declined - before).total()


@pytest.mark.parametrize("kind", ODD)
def test_the_writes_around_an_odd_request_stay_on_both_nodes(
    setup: Setup, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handover, "AGE_S_MAX", 1000.0)

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        nodes = (pair.alpha, pair.beta)
        before = [node.share.carried for node in nodes]
        send_together(client, [*WRITES[:8], ODD[kind], *WRITES[8:]])
        await pair.until(lambda: client.is_done, "the replies")
        carried = [node.share.carried - count for node, count in zip(nodes, before, strict=True)]
        assert carried == [len(WRITES)] * 2
        assert pair.alpha.content() == pair.beta.content()
        await pair.until_memory_is_free()

    run_pair(setup, scenario)


def test_a_client_that_disconnects_leaves_the_writes_of_another_in_the_lane(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        staying = await warm_client(pair)
        leaving = await warm_client(pair)
        await hold_in_lane(pair, staying, WRITES)
        lane = pair.alpha.volume.state.lane
        leaving.ask(write(BLOCK, b"l" * BLOCK), cuts=False)
        await pair.until(lambda: len(lane.spans()) > len(WRITES), "its write has begun")
        leaving.connection.abandon()
        await pair.until(lambda: len(lane.spans()) <= len(WRITES), "its write is recalled")
        assert len(lane.spans()) == len(WRITES)
        assert leaving.connection.may_still_act

    run_pair(setup, scenario)


def test_a_slow_sender_goes_to_python_alone(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        staying = await warm_client(pair)
        slow = await warm_client(pair)
        await hold_in_lane(pair, staying, WRITES)
        slow.end.send(write(MIB, bytes(MIB)).encoded(slow.style, 1)[:100_000])
        reader = slow.connection._reader
        await pair.until(lambda: reader.in_mid_request, "Python watches the payload")
        assert len(pair.alpha.volume.state.lane.spans()) == len(WRITES)

    run_pair(setup, scenario)


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_a_deep_queue_on_a_slow_disk_stays_through_checkpoints(
    setup: Setup, disk: FailingDisk, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoint, "CHECKPOINT_INTERVAL_S", 0.2)

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        before = {node: node.share.declined.copy() for node in (pair.alpha, pair.beta)}
        disk.slow_down("write", 0.02)
        disk.slow_down("read", 0.02)
        requests = [*WRITES, *(read(each.offset + BLOCK) for each in WRITES)]
        for _ in range(3):
            send_together(client, requests)
            await pair.until(lambda: client.is_done, "the replies")
        for node, declined in before.items():
            assert declined_since(node, declined) <= 0.05 * 3 * len(WRITES), node.share.declined

    run_pair(dataclasses.replace(setup, disks={name: disk.mount}), scenario)


@pytest.mark.parametrize("request_", [read(0), WRITES[0]], ids=["read", "write"])
def test_the_watchdog_sees_a_transfer_that_hangs_in_the_lane(
    setup: Setup, disk: FailingDisk, request_: Request
) -> None:
    kind = "write" if request_.payload else "read"

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        disk.hold(kind)
        client.ask(request_, cuts=False)
        health = pair.alpha.volume.state.health
        await pair.until(lambda: health.disk_wait_s > 2 * handover.AGE_S_MAX, "the wait is seen")
        in_python = pair.alpha.engine.disk.pending
        disk.release()
        assert not in_python

    run_pair(dataclasses.replace(setup, disks={"alpha": disk.mount}), scenario)


def many_writes() -> list[Request]:
    """Return more writes than the lane has slots, or its input buffer takes."""
    return [write(BLOCK * number, b"m" * BLOCK) for number in range(250)]


def test_a_lane_without_a_free_slot_serves_the_event_loop_and_does_not_spin(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handover, "AGE_S_MAX", 1000.0)
    visits = Counter()
    visit = LaneDriver._visit

    def count_visit(lane: LaneDriver) -> None:
        visits[lane] += 1
        visit(lane)

    monkeypatch.setattr(LaneDriver, "_visit", count_visit)

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        await hold_in_lane(pair, client, many_writes())
        lane = pair.alpha.engine.lane
        pair.beta.engine.lane.is_enabled = False  # it shares this loop
        await pair.until(lambda: lane._stream_of[client.connection].is_muted, "the mute")
        # Not earlier: of two lanes in one loop, only the first learns that a timer is due.
        monkeypatch.setattr(driver, "RUN_S_MAX", 1000.0)
        before = visits[lane]
        await asyncio.sleep(4 * RUN_S_MAX)
        assert visits[lane] - before < 50
        assert lane._stream_of[client.connection].is_muted

    run_pair(setup, scenario)


def test_a_client_that_gets_no_slot_is_served_by_python(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        later = await warm_client(pair)
        await hold_in_lane(pair, await warm_client(pair), many_writes()[:SMALL_SLOTS])
        assert (await pair.ask(later, read(2 * MIB))).has_succeeded
        assert len(pair.alpha.volume.state.lane.spans()) == SMALL_SLOTS

    run_pair(setup, scenario)


def test_requests_stay_under_a_limit_that_they_do_not_reach(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        pair.alpha.engine.set_io_limits(IoLimits(100_000, 1 << 30))
        carried = pair.alpha.share.carried
        send_together(client, [*WRITES, read(MIB)])
        await pair.until(lambda: client.is_done, "the replies")
        assert pair.alpha.share.carried - carried == len(WRITES) + 1

    run_pair(setup, scenario)


def test_the_requests_of_the_lane_count_against_the_limit(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        pair.alpha.engine.set_io_limits(IoLimits(bytes_per_s=100))
        carried = pair.alpha.share.carried
        await pair.ask(client, read(0))
        client.ask(read(0), cuts=False)
        await pair.until(lambda: pair.alpha.engine.limiter.waiting_requests, "the second waits")
        assert pair.alpha.share.carried == carried + 1
        assert pair.alpha.share.declined[Decline.IO_LIMIT] == 1

    run_pair(setup, scenario)


def resident_bytes() -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("RssAnon"))


def test_an_idle_lane_returns_the_memory_of_its_slots(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        await hold_in_lane(pair, client, [write(1 << 16, b"w" * BLOCK)])
        send_together(client, [read(number * MIB, MIB) for number in range(1, 11)])
        pair.alpha_tap.end.resume_reading()
        await pair.until(lambda: client.is_done, "the replies")
        monkeypatch.setattr(driver, "MEMORY_KEPT_S", 0.0)
        before = resident_bytes()
        pair.alpha.engine.lane.tick()
        assert before - resident_bytes() >= MIB

    run_pair(setup, scenario)
