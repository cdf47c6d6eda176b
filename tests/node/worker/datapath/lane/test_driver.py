"""The lane in a real data path: how it begins, gives way and ends, on both event loops."""

from __future__ import annotations

import asyncio
import ctypes
import dataclasses
import errno
import gc
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from nbdserver.limits import Limits
from nbdserver.protocol import NBD_CMD_FLAG_FUA
from nbdserver.terms import ReplyStyle
from repl.core import link_queries, wire
from repl.core.model.lane import Decline
from repl.core.model.timeouts import PAUSE_S
from repl.core.replication.pinning import Pinning
from repl.core.wire import PAYLOAD_BYTES_MAX
from repl.disk.replica.backing import Backing
from repl.lane import _native
from repl.node.worker.datapath.lane import handover
from repl.node.worker.datapath.lane.driver import RUN_S_MAX
from tests.fuzz.lane.client import FLUSH, Client, Exchange, Request, read, write
from tests.fuzz.lane.pair import SIZE_BYTES, WARM_UP, Pair, Setup, run_pair
from tests.support.failing_disk import FailingDisk

BLOCK = 4096
MIB = 1 << 20
#: As in repl/lane/slots.c.
SMALL_SLOTS = 128
#: With gaps between them, so that the ring merges none.
WRITES = [write(2 * number * BLOCK, bytes([number]) * BLOCK) for number in range(1, 9)]


@pytest.fixture(params=["uvloop", "asyncio"])
def setup(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Setup:
    """A pair whose lanes keep a request for however long it takes, and do all syncs."""
    monkeypatch.setattr(Pinning, "is_round_due", lambda _pinning: False)
    monkeypatch.setattr(handover, "AGE_S_MAX", 1000.0)
    return Setup(event_loop=request.param)


@pytest.fixture(scope="module")
def mounted_disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FailingDisk]:
    with FailingDisk.make(tmp_path_factory.mktemp("disk")) as made:
        yield made


@pytest.fixture
def disk(mounted_disk: FailingDisk) -> Iterator[FailingDisk]:
    yield mounted_disk
    mounted_disk.release()
    mounted_disk.heal()


def on_disk(setup: Setup, node: str, folder: Path) -> Setup:
    return dataclasses.replace(setup, disks={node: folder})


async def warm_client(pair: Pair, style: ReplyStyle = ReplyStyle.SIMPLE) -> Client:
    client = pair.client(style)
    await pair.warm_up(client)
    return client


async def hold_writes_in_lane(pair: Pair, client: Client) -> list[Exchange]:
    """Send `WRITES`, and keep their frames from the secondary."""
    pair.alpha_tap.end.pause_reading()
    exchanges = [client.ask(each, cuts=False) for each in WRITES]
    lane = pair.alpha.volume.state.lane
    await pair.until(lambda: len(lane.spans()) == len(WRITES), "the lane has begun all writes")
    return exchanges


def has_writes(content: bytes) -> bool:
    return all(content.startswith(each.payload, each.offset) for each in WRITES)


async def busy_part() -> float:
    """Return the part of a short time in which the event loop's thread has used the processor."""
    began_s = time.monotonic()
    used_s = time.thread_time()
    await asyncio.sleep(5 * RUN_S_MAX)
    return (time.thread_time() - used_s) / (time.monotonic() - began_s)


# Giving way.


def test_switching_off_hands_the_writes_in_flight_to_python(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        exchanges = await hold_writes_in_lane(pair, client)
        declined = pair.alpha.share.declined
        recalled = declined[Decline.RECALLED] + len(WRITES)
        pair.alpha.engine.lane.is_enabled = False
        await pair.until(lambda: declined[Decline.RECALLED] == recalled, "the recall")
        assert not any(each.is_answered for each in exchanges)
        pair.alpha_tap.end.resume_reading()
        await pair.until(lambda: client.is_done, "the replies")
        assert all(each.has_succeeded for each in exchanges)
        assert has_writes(pair.alpha.content()) and has_writes(pair.beta.content())

    run_pair(setup, scenario)


def test_a_lane_that_is_off_carries_nothing_until_it_is_on_again(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        nodes = (pair.alpha, pair.beta)
        carried = [node.share.carried for node in nodes]
        for node in nodes:
            node.engine.lane.is_enabled = False
        for request in WRITES:
            assert (await pair.ask(client, request)).has_succeeded
        assert [node.share.carried for node in nodes] == carried
        assert [node.share.declined[Decline.OFF] for node in nodes] == [len(WRITES)] * 2
        for node in nodes:
            node.engine.lane.is_enabled = True
        await pair.warm_up(client)

    run_pair(setup, scenario)


def test_a_new_sole_writer_waits_for_the_old_ones_writes_in_the_lane(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        old = await warm_client(pair)
        await hold_writes_in_lane(pair, old)
        new = pair.client()
        newer = write(WRITES[0].offset, b"n" * BLOCK)
        exchange = new.ask(newer)
        await pair.until(lambda: old.end.has_ended, "the old writer is evicted")
        assert new.connection.holds_requests
        pair.alpha_tap.end.resume_reading()
        await pair.until(lambda: exchange.has_succeeded, "the new writer's reply")
        for node in (pair.alpha, pair.beta):
            assert node.content().startswith(newer.payload, newer.offset)

    run_pair(dataclasses.replace(setup, writers="one"), scenario)


def test_more_clients_than_the_lane_has_streams_are_all_served(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        await hold_writes_in_lane(pair, await warm_client(pair))  # so that no stream is closed
        clients = [pair.client() for _ in range(_native.STREAMS)]
        exchanges = [client.ask(read(0), cuts=False) for client in clients]
        await pair.until(lambda: all(client.is_done for client in clients), "all replies")
        assert {bytes(each.data) for each in exchanges} == {WARM_UP.payload}

    run_pair(setup, scenario)


def test_a_client_with_a_deep_queue_does_not_keep_all_slots_from_a_later_one(
    setup: Setup,
) -> None:
    async def scenario(pair: Pair) -> None:
        busy = await warm_client(pair)
        lane = pair.alpha.volume.state.lane
        seq = pair.alpha.peer.sent_seq
        durable_seq = pair.alpha.peer.durable_seq
        # The test acknowledges the writes itself, one at a time.
        pair.alpha_tap.forwards_to = None
        pair.beta_tap.forwards_to = None
        for number in range(2 * SMALL_SLOTS):
            busy.ask(write(BLOCK * number, b"b" * 512), cuts=False)
        await pair.until(lambda: len(lane.spans()) == SMALL_SLOTS, "all slots are in use")

        later = pair.client()
        exchange = later.ask(read(2 * MIB), cuts=False)
        await pair.until(lambda: later.connection.bytes_received, "the read has arrived")
        for _ in range(3):
            seq += 1
            left = len(busy.waiting) - 1
            pair.alpha_tap.end.send(wire.encode_header(wire.Type.ACK, b"", seq, durable_seq))
            await pair.until(lambda: len(busy.waiting) == left, "a reply")  # noqa: B023
        assert later.connection.requests == 1
        await pair.until(lambda: exchange.has_succeeded, "the read's reply")

    run_pair(dataclasses.replace(setup, limits=Limits(in_flight_requests=1024)), scenario)


def test_a_read_that_hangs_in_the_lane_is_no_progress_of_the_disk(
    setup: Setup, disk: FailingDisk
) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        volume = pair.alpha.volume
        disk.hold("read")
        requests = volume.requests
        ended = pair.alpha.engine.disk.ended
        client.ask(read(0), cuts=False)
        await pair.until(lambda: volume.requests > requests, "the read has begun")
        ended_since = pair.alpha.engine.disk.ended - ended
        disk.release()
        assert ended_since == 0

    run_pair(on_disk(setup, "alpha", disk.mount), scenario)


def test_a_flush_with_nothing_to_sync_is_no_progress_of_the_disk(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        await pair.ask(client, FLUSH)
        alpha = pair.alpha
        gains = []
        # Background work of the disk may fall into some of the rounds.
        while len(gains) < 5:
            carried = alpha.share.carried
            ended = alpha.engine.disk.ended
            await pair.ask(client, FLUSH)
            if alpha.share.carried > carried:
                gains.append(alpha.engine.disk.ended - ended)
        assert min(gains) == 0

    run_pair(setup, scenario)


def test_a_write_beyond_a_resyncs_backlog_is_not_put_down_to_the_link(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        before = pair.alpha.share.declined.copy()
        monkeypatch.setattr(link_queries, "free_backlog_bytes", lambda _parts: 0)
        assert (await pair.ask(client, WRITES[0])).has_succeeded
        assert pair.alpha.share.declined - before == {Decline.RESYNC_PACE: 1}

    run_pair(setup, scenario)


def test_requests_behind_unread_replies_are_put_down_to_that(
    setup: Setup, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the lane could otherwise go to sleep before it has seen the full socket.
    monkeypatch.setattr("repl.node.worker.datapath.lane.driver.IDLE_S", 1000.0)

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        client.end.pause_reading()
        client.ask(read(0, MIB), cuts=False)
        await pair.until(lambda: not client.connection.sends_directly, "the socket is full")
        before = pair.alpha.share.declined.copy()

        def declined():
            return pair.alpha.share.declined - before

        client.ask(read(0), cuts=False)
        await pair.until(declined, "Python takes the read")
        assert declined() == {Decline.BACKLOG: 1}

    run_pair(dataclasses.replace(setup, has_small_buffers=True), scenario)


def test_after_a_pause_a_read_in_the_lane_waits_until_the_peer_confirms(
    setup: Setup, disk: FailingDisk
) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        pair.alpha_tap.end.pause_reading()
        disk.hold("read")
        exchange = client.ask(read(0), cuts=False)
        await asyncio.to_thread(disk.wait_held, "read")
        assert not pair.alpha.engine.disk.pending, "the read must be the lane's"
        # This call keeps the interpreter's lock, so the lane cannot return from its wait.
        await asyncio.to_thread(ctypes.PyDLL(None).usleep, int(1.1e6 * PAUSE_S))
        disk.release()
        await asyncio.sleep(3 * RUN_S_MAX)
        assert pair.alpha.volume.is_revalidating and not exchange.is_answered
        pair.alpha_tap.end.resume_reading()
        await pair.until(lambda: exchange.is_answered, "the reply")
        assert exchange.data == WARM_UP.payload

    run_pair(on_disk(setup, "alpha", disk.mount), scenario)


@pytest.mark.parametrize("request_", [read(0), FLUSH], ids=["read", "flush"])
def test_after_a_truncation_the_lane_confirms_nothing(
    setup: Setup, request_: Request, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The periodic check must not find it first.
    monkeypatch.setattr(Backing, "refuse_if_disturbed", lambda _backing: None)

    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        os.truncate(pair.alpha.path, 0)
        os.truncate(pair.alpha.path, SIZE_BYTES)
        assert not (await pair.ask(client, request_)).has_succeeded
        assert "cut short" in pair.alpha.volume.failed

    run_pair(setup, scenario)


# Ending.


def test_closing_waits_for_the_lanes_write_on_the_disk(setup: Setup, disk: FailingDisk) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        disk.hold("write")
        exchange = client.ask(WRITES[0], cuts=False)
        await asyncio.to_thread(disk.wait_held, "write")
        assert pair.alpha.volume.state.lane.spans()
        release = threading.Timer(0.05, disk.release)
        release.start()
        pair.alpha.engine.close()
        content = (disk.shown / pair.alpha.path.name).read_bytes()
        release.join()
        assert content.startswith(WRITES[0].payload, WRITES[0].offset)
        await pair.until(lambda: client.end.has_ended, "the client is closed")
        assert not exchange.is_answered

    run_pair(on_disk(setup, "alpha", disk.mount), scenario)


def test_closing_amid_traffic_leaves_no_descriptor_and_no_lane(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        await hold_writes_in_lane(pair, client)
        client.end.send(write(MIB, bytes(MIB)).encoded(client.style, 1)[:100_000])
        await pair.until(lambda: client.end.has_sent_all, "a payload is arriving")

    def count_leftovers() -> tuple[int, int]:
        run_pair(dataclasses.replace(setup, has_tls=True), scenario)
        gc.collect()
        pairs = sum(type(each).__name__ == "LaneDriver" for each in gc.get_objects())
        return len(os.listdir("/proc/self/fd")), pairs

    first = count_leftovers()
    assert all(after <= before for after, before in zip(count_leftovers(), first, strict=True))


# Counting.


def test_counters_and_histograms_are_the_same_on_both_paths(setup: Setup) -> None:
    requests = [*WRITES, FLUSH, read(0, MIB), write(0, b"f" * BLOCK, NBD_CMD_FLAG_FUA), read(0)]
    requests.append(write(MIB, b"l" * (PAYLOAD_BYTES_MAX + BLOCK)))  # two frames

    def counts(pair: Pair, client: Client) -> list[int]:
        connection = client.connection
        names = ("requests", "bytes_read", "bytes_written", "bytes_received", "requests_in_flight")
        latency = pair.latency
        histograms = (latency.read, latency.write, latency.flush, pair.alpha.engine.latency.peer)
        return [
            *[getattr(connection, name) for name in names],
            *[sum(each.counts()) for each in histograms],
        ]

    async def scenario(pair: Pair) -> list[int]:
        client = await warm_client(pair, ReplyStyle.EXTENDED)
        before = counts(pair, client)
        carried = pair.alpha.share.carried
        for request in requests:
            assert (await pair.ask(client, request)).has_succeeded
        assert pair.alpha.share.carried - carried == len(requests) * pair.setup.has_lane
        return [now - then for now, then in zip(counts(pair, client), before, strict=True)]

    without_lane = dataclasses.replace(setup, has_lane=False)
    assert run_pair(setup, scenario) == run_pair(without_lane, scenario)


# Sleeping and waking.


def test_a_request_wakes_the_lane_whenever_it_comes(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        carried = pair.alpha.share.carried
        # The lane goes to sleep after one or two runs without traffic.
        for number, request in enumerate(WRITES):
            await asyncio.sleep(RUN_S_MAX * (0.75 + number / 4))
            assert (await pair.ask(client, request)).has_succeeded
        assert pair.alpha.share.carried == carried + len(WRITES)

    run_pair(setup, scenario)


def test_an_idle_lane_stops_its_visits(setup: Setup) -> None:
    async def scenario(pair: Pair) -> None:
        await warm_client(pair)
        lanes = [node.engine.lane for node in (pair.alpha, pair.beta)]
        await pair.until(lambda: not any(lane._is_scheduled for lane in lanes), "both sleep")
        assert await busy_part() < 0.5

    run_pair(dataclasses.replace(setup, spins=True), scenario)


@pytest.mark.parametrize("event", ["nothing", "half a header", "shutdown", "unread replies"])
def test_a_lane_that_waits_for_the_peer_does_not_spin(setup: Setup, event: str) -> None:
    async def scenario(pair: Pair) -> None:
        client = await warm_client(pair)
        await hold_writes_in_lane(pair, client)
        if event == "half a header":
            client.end.send(FLUSH.encoded(client.style, 1)[:14])
        elif event == "shutdown":
            client.end.shut_down()
        elif event == "unread replies":
            client.end.pause_reading()
            client.ask(read(MIB, MIB))
        await asyncio.sleep(RUN_S_MAX)
        assert await busy_part() < 0.5

    run_pair(dataclasses.replace(setup, spins=True), scenario)


# Syncs.


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_a_failed_sync_is_never_repeated(setup: Setup, disk: FailingDisk, name: str) -> None:
    async def scenario(pair: Pair) -> None:
        node = getattr(pair, name)
        client = await warm_client(pair)
        durable_seq = pair.beta_tap.last_ack.offset
        disk.fail_once("sync", errno.EIO)  # a second sync would succeed
        exchange = await pair.ask(client, FLUSH)
        await pair.until(lambda: node.volume.failed, "the replica fails")
        if node is pair.alpha:
            assert not exchange.has_succeeded
        else:
            assert pair.beta_tap.last_ack.offset == durable_seq
        with pytest.raises(OSError, match="an earlier sync"):
            node.engine.files.backing.sync()

    run_pair(on_disk(setup, name, disk.mount), scenario)


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_a_sync_that_the_ring_is_refused_is_repeated(
    setup: Setup, disk: FailingDisk, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(pair: Pair) -> None:
        node = getattr(pair, name)
        client = await warm_client(pair)
        queued: list[object] = []
        queue_sync = node.engine.disk.sync

        def sync(*arguments: object) -> None:
            queued.append(disk.will_fail_once("sync"))
            queue_sync(*arguments)

        monkeypatch.setattr(node.engine.disk, "sync", sync)
        disk.fail_once("sync", errno.EINVAL)
        assert (await pair.ask(client, FLUSH)).has_succeeded
        assert queued[:1] == [False], "Python must sync after the lane has met the fault"
        assert not node.volume.failed

    run_pair(on_disk(setup, name, disk.mount), scenario)
