"""The queue on a real file, with each engine, against a model that does one thing at a time."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import mmap
import os
import random
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from nbdserver.disk import ring as rings
from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.direct import DirectIo, DirectRefused
from nbdserver.disk.order import Claim, Order
from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.threads import IoThreads
from nbdserver.net.sendfile import PageCache
from repl.disk.replica.backing import Backing
from tests.nbdserver.raw_client import eventually
from tests.support.daemon import ROOT

KIB, MIB = 1 << 10, 1 << 20
SIZE_BYTES = 4 * MIB
#: (direct, engine). Where the kernel refuses io_uring, "best" is what the product falls back to.
MODES = [(True, "best"), (True, "aio"), (True, "threads"), (False, "best"), (False, "threads")]
each_mode = pytest.mark.parametrize(("direct", "engine"), MODES)


class Bench:
    """A queue on a sparse file."""

    def __init__(self, path: Path, direct: bool, engine: str) -> None:
        loop = asyncio.get_running_loop()
        path.touch()
        os.truncate(path, SIZE_BYTES)
        self.backing = backing = Backing.open(str(path), "r0")
        if direct:
            backing.use_direct_io()
        ring = rings.LinuxAio(backing.fileno()) if engine == "aio" else None
        if engine == "best":
            ring, _refusal = rings.open_ring(backing.fileno(), direct)
        self.threads = IoThreads(loop, "test", 4)
        sector_bytes = backing.direct.sector_bytes if backing.direct else 1
        self.queue = DiskQueue(loop, backing, sector_bytes, ring, self.threads, self._turn)
        self.ended: list[Io] = []

    def _turn(self, deliver: Callable[[], None]) -> None:
        deliver()
        self.queue.submit()

    async def drain(self) -> None:
        self.queue.submit()
        await eventually(lambda: not self.queue.pending, "all operations have ended")

    def close(self) -> None:
        self.queue.close()
        self.threads.close()
        self.backing.close()


def buffer_of(data: bytes, choice: random.Random) -> memoryview:
    """Return the data in aligned memory, or a little behind that."""
    shift = choice.choice((0, 28))
    view = memoryview(mmap.mmap(-1, shift + len(data)))[shift:]
    view[:] = data
    return view


def ranges(choice: random.Random) -> Iterator[tuple[int, int]]:
    """Yield neighbours in one sector, single blocks, and transfers that take several steps."""
    while True:
        unit, length_max, reach = choice.choices(
            [
                (1, 700, 8 * KIB),
                (512, 64 * KIB, MIB),
                (4096, 4096, 0),
                (65536, 512 * KIB, 0),
                (4096, 3 * MIB, 0),
            ],
            [10, 6, 30, 5, 1],
        )[0]
        length = choice.randint(1, length_max // unit) * unit
        yield choice.randrange(0, (reach or SIZE_BYTES) - length + 1, unit), length


@each_mode
def test_operations_act_in_the_order_in_which_they_were_queued(
    tmp_path: Path, direct: bool, engine: str
) -> None:
    choice, model = random.Random(1), bytearray(SIZE_BYTES)

    async def scenario() -> None:
        with contextlib.closing(Bench(tmp_path / "r0.img", direct, engine)) as bench:
            queue, done = bench.queue, bench.ended.append
            for _, (offset, length) in zip(range(800), ranges(choice), strict=False):
                end = offset + length
                match choice.choices(["write", "read", "zero", "sync"], [20, 20, 2, 0.2])[0]:
                    case "write":
                        model[offset:end] = data = choice.randbytes(length)
                        cut = choice.randrange(0, length, choice.choice((1, 4096))) * (length < MIB)
                        parts = [part for part in (data[:cut], data[cut:]) if part]
                        buffers = [buffer_of(part, choice) for part in parts]
                        queue.write(offset, length, list(buffers), done, None)
                    case "read":
                        into = choice.choice([None, buffer_of(bytes(length), choice)])
                        queue.read(offset, length, into, done, bytes(model[offset:end]))
                    case "zero":
                        model[offset:end] = bytes(length)
                        work = partial(bench.backing.punch, offset, length)
                        queue.call(offset, length, work, done, None, changes=True)
                    case _:
                        queue.sync(done, None)
            await bench.drain()
        assert len(bench.ended) == 800 and not any(io.error for io in bench.ended)
        wrong = [io.offset for io in bench.ended if io.context and io.result != io.context]
        assert wrong == []

    asyncio.run(scenario())
    assert (tmp_path / "r0.img").read_bytes() == model


@each_mode
def test_more_operations_than_the_ring_holds_wait_their_turn(
    tmp_path: Path, direct: bool, engine: str
) -> None:
    blocks = [bytes([number % 251]) * 4096 for number in range(3 * rings.DEPTH)]

    async def scenario() -> None:
        with contextlib.closing(Bench(tmp_path / "r0.img", direct, engine)) as bench:
            for number, block in enumerate(blocks):
                bench.queue.write(number * 4096, 4096, [block], bench.ended.append, None)
            bench.queue.sync(bench.ended.append, "sync")
            await bench.drain()
        assert bench.ended[-1].context == "sync" and not any(io.error for io in bench.ended)

    asyncio.run(scenario())
    assert (tmp_path / "r0.img").read_bytes().startswith(b"".join(blocks))


@each_mode
@pytest.mark.parametrize("length", [8192, MIB])
def test_a_short_transfer_is_never_reported_as_done(
    tmp_path: Path, direct: bool, engine: str, length: int
) -> None:
    async def scenario() -> None:
        with contextlib.closing(Bench(tmp_path / "r0.img", direct, engine)) as bench:
            limits = resource.getrlimit(resource.RLIMIT_FSIZE)
            resource.setrlimit(resource.RLIMIT_FSIZE, (2 * MIB, limits[1]))
            try:
                data = memoryview(mmap.mmap(-1, length))
                write = bench.queue.write(2 * MIB - length // 2, length, [data], bool, None)
                await bench.drain()
            finally:
                resource.setrlimit(resource.RLIMIT_FSIZE, limits)
            os.truncate(bench.backing.path, MIB)
            read = bench.queue.read(MIB - 4096, 8192, None, bool, None)
            await bench.drain()
        assert isinstance(write.error, OSError) and write.error.errno == errno.EFBIG
        assert isinstance(read.error, OSError) and read.error.errno == errno.EIO

    asyncio.run(scenario())


def test_closing_waits_for_the_kernel_and_reports_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        with contextlib.closing(Bench(tmp_path / "r0.img", True, "best")) as bench:
            for number in range(3):
                bench.queue.write(number * MIB, MIB, [b"x" * MIB], bench.ended.append, None)
            bench.queue.submit()
            engine = bench.queue.engine
        if engine == "io_uring":  # Linux AIO leaves an allocating write to a later turn
            assert (tmp_path / "r0.img").read_bytes().count(b"x") == 3 * MIB
        await asyncio.sleep(0)
        assert not bench.ended

    asyncio.run(scenario())


def test_direct_mode_leaves_nothing_in_the_page_cache(tmp_path: Path) -> None:
    async def scenario() -> None:
        with contextlib.closing(Bench(tmp_path / "r0.img", True, "best")) as bench:
            queue, backing = bench.queue, bench.backing
            backing.forget_cached()
            queue.write(0, MIB, [b"x" * MIB], bool, None)
            queue.write(MIB + 3, 5, [b"hello"], bool, None)
            queue.read(7, 9000, None, bool, None)
            queue.call(512, 9216, partial(backing.punch, 512, 9216), bool, None, changes=True)
            await bench.drain()
            with contextlib.closing(PageCache(backing.fileno(), SIZE_BYTES)) as cache:
                cached = [at for at in range(0, SIZE_BYTES, 4096) if cache.holds(at, 4096)]
        in_memory = subprocess.check_output(["stat", "-fc%T", tmp_path], text=True) == "tmpfs\n"
        assert in_memory or cached == []

    asyncio.run(scenario())


@pytest.mark.parametrize(("path", "size_bytes"), [("/proc/self/status", 4096), ("odd", 4097)])
def test_a_refusal_leaves_the_descriptor_cached(tmp_path: Path, path: str, size_bytes: int) -> None:
    (tmp_path / "odd").write_bytes(bytes(4097))
    with (tmp_path / path).open("rb") as file:
        with pytest.raises(DirectRefused):
            DirectIo(file.fileno(), size_bytes)
        assert len(os.pread(file.fileno(), 3, 1)) == 3


#: Forbids io_uring_setup to itself, as a container's filter does, and says what it gets instead.
SANDBOXED = """
import ctypes, struct, sys
from nbdserver.disk.ring import open_ring
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, 425), (6, 0, 0, 0x50001), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl, long = ctypes.CDLL(None).prctl, ctypes.c_long
assert prctl(38, long(1), long(0), long(0), long(0)) == 0
assert prctl(22, long(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0
for direct in (True, False):
    ring, refusal = open_ring(0, direct)
    print(ring and ring.name, "io_uring" in refusal)
"""


def test_a_sandbox_without_io_uring_gets_the_next_best_and_the_reason() -> None:
    said = subprocess.check_output([sys.executable, "-c", SANDBOXED], cwd=ROOT, text=True)
    assert said.splitlines() == ["aio True", "None True"]


@pytest.mark.parametrize(
    ("taken_s", "apart_s", "done"),
    [(0.001, 0, 50), (0.006, 1, 50), (0.006, 0.001, 3), (0.2, 0, 1)],
    ids=["quick", "preempted", "throttled", "stopped"],
)
def test_writes_leave_the_loop_for_a_while_once_they_keep_it_waiting(
    taken_s: float, apart_s: float, done: int
) -> None:
    clock, count = [1.0], 0
    writes = CachedWrites(Order(), lambda: clock[0])
    while count < 50 and writes.begin(0, 4096):
        clock[0] += taken_s
        writes.end()
        clock[0] += apart_s
        count += 1
    assert count == done
    clock[0] += 60
    assert writes.begin(0, 4096)


def test_no_write_is_done_on_the_loop_beside_a_change_in_flight() -> None:
    order = Order()
    order.add(Claim(MIB, 2 * MIB, True, True))
    assert not CachedWrites(order).begin(0, 4096)
