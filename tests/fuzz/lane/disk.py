"""Fuzz target: clients' requests to a pair of which one disk has faults, with and without the lane.

That disk is `FailingDisk`, so the results come from the kernel through the real rings.

Claims: those of `requests.py`. A short count, an operation that the ring is refused, and a lack of
space that passes change no reply. An error fails the same node for the same reason in both runs,
and the request that met it is not reported as done by that node.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import random
import resource
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final
from unittest import mock

from nbdserver.linux.transfers import Buffer
from nbdserver.protocol import NBD_CMD_FLAG_FUA
from repl.disk.replica.backing import Backing
from repl.node.worker.datapath import ticker
from tests.fuzz.inputs import Choices, claim, parted
from tests.fuzz.lane import comparison, requests
from tests.fuzz.lane.client import FLUSH, Request, read, write
from tests.fuzz.lane.comparison import BLOCK_BYTES, KIB, MIB, Share
from tests.fuzz.lane.pair import Pair
from tests.support.failing_disk import FailingDisk

grammar = comparison.grammar

SHORT_COUNT: Final = 0
#: After these, a blocking call must do the operation.
REFUSALS: Final = (errno.EINVAL, errno.EOPNOTSUPP)
#: The fault lies in the middle of so many adjacent requests, which the rings may merge.
NEIGHBOURS: Final = 5
FIRST_OFFSET: Final = 10 * MIB


@contextlib.contextmanager
def short_write_at(offset: int) -> Iterator[list[int]]:
    """Let a ring's write across `offset` end there, until a write is repeated by a blocking call.

    FUSE would turn a short write into an error, so this lowers the process's limit on file sizes.
    Yield the offsets of the repeated writes.
    """
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    pwritev = Backing.pwritev
    repeated: list[int] = []

    def repeat(backing: Backing, buffers: Sequence[Buffer], start: int) -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        repeated.append(start)
        pwritev(backing, buffers, start)

    resource.setrlimit(resource.RLIMIT_FSIZE, (offset, limits[1]))
    try:
        with mock.patch.object(Backing, "pwritev", repeat):
            yield repeated
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


class Script(requests.Script):
    """One run of an input's steps on a pair. `disk` holds the backing of one node."""

    def __init__(self, pair: Pair, choices: Choices, disk: FailingDisk) -> None:
        super().__init__(pair, choices)
        self._disk = disk
        self._node = pair.alpha if "alpha" in pair.setup.disks else pair.beta
        self.is_linked |= self._node is pair.beta
        disk.heal()

    def kinds(self) -> list[requests.Step]:
        return [
            *[self.send_ordinary] * 4,
            *[self._meet_passing_fault] * 8,
            self._meet_short_write,
            self._meet_short_write,
            self.send_unusual,
            self._meet_full_disk,
            self._meet_error,
        ]

    def _meeting(self, kind: str, chance: random.Random) -> tuple[list[Request], range]:
        """Return requests that make the disk do this kind of call, and the place for a fault."""
        length = chance.choice((4 * KIB, 4 * KIB, 16 * KIB, 64 * KIB))
        offsets = range(FIRST_OFFSET, FIRST_OFFSET + NEIGHBOURS * length, length)
        middle = offsets[NEIGHBOURS // 2]
        where = range(middle, middle + BLOCK_BYTES)
        if kind == "read":
            return [read(offset, length) for offset in offsets], where
        flags = NBD_CMD_FLAG_FUA if kind == "sync" else 0
        writes = [write(offset, comparison.payload(chance, length), flags) for offset in offsets]
        return [*writes, FLUSH] if chance.random() < 0.3 else writes, where

    async def _choose_kind(self, chance: random.Random) -> str | None:
        """End the batch. Return a kind of call that a client can cause on the disk, if any."""
        await self.settle()
        if self._node is self.pair.alpha:
            return chance.choice(("read", "write", "sync"))
        return chance.choice(("write", "sync")) if self.is_linked else None

    async def _meet_passing_fault(self, chance: random.Random) -> None:
        if (kind := await self._choose_kind(chance)) is None:
            return
        meeting, where = self._meeting(kind, chance)
        errors = REFUSALS if kind == "sync" else (*REFUSALS, errno.ENOMEM)
        error = chance.choice((*errors, *[SHORT_COUNT] * 3) if kind == "read" else errors)
        self._disk.fail_once(kind, error, where)
        await self.send(0, meeting)
        if chance.random() < 0.5:
            await self.send_ordinary(chance)
        await self.settle()
        claim(not self._disk.will_fail_once(kind), f"no {kind} has met the fault")

    async def _meet_short_write(self, chance: random.Random) -> None:
        await self.settle()
        writes = [each for each in self._meeting("write", chance)[0] if each != FLUSH]
        end = writes[-1].offset + writes[-1].length
        last = write(end, comparison.payload(chance, 2 * BLOCK_BYTES))
        with short_write_at(end + BLOCK_BYTES) as repeated:
            await self.send(0, [*writes, last])
            await self.settle()
        claim(repeated, "no write has ended short")

    async def _meet_full_disk(self, chance: random.Random) -> None:
        """A primary tries the write again. A secondary drops its connection."""
        if await self._choose_kind(chance) is None:
            return
        meeting, where = self._meeting("write", chance)
        self._disk.fail_once("write", errno.ENOSPC, where)
        await self.send(0, meeting)
        if self._node is self.pair.beta:
            await self._await_loss()
        await self.settle()
        claim(not self._node.volume.failed, "a lack of space has failed the replica")

    async def _meet_error(self, chance: random.Random) -> None:
        if (kind := await self._choose_kind(chance)) is None:
            return
        meeting, where = self._meeting(kind, chance)
        if kind == "sync":
            self._disk.fail_once(kind, errno.EIO)  # a second sync would succeed
        else:
            self._disk.fail(kind, where)
        self.is_calm = False
        client = self.clients[0]
        exchanges = [client.ask(request) for request in meeting]
        met = exchanges[NEIGHBOURS // 2]
        volume = self._node.volume
        await self.pair.until(lambda: client.is_done, "the replies, or the connection's end")
        self.is_over = True
        if kind == "read":
            # The core asks the peer for the blocks. If that is in vain, it may report the error.
            is_right = self.image.startswith(met.data, met.request.offset)
            claim(not met.has_succeeded or is_right, "a failed read has returned wrong data")
            self.observe("the failed read", (met.is_answered, met.error))
            return
        await self.pair.until(lambda: volume.failed, f"the {kind} fails the replica")
        self.observe("the failure", volume.failed)
        if self._node is self.pair.beta:
            claim(all(each.has_succeeded for each in exchanges), "the primary does not go on")
        else:
            claim(not met.has_succeeded, f"{met.request} has succeeded after a failed {kind}")

    async def _await_loss(self) -> None:
        self.is_calm = False
        self.is_linked = False
        self.has_lost_link = True
        await self.pair.until(lambda: self.pair.alpha.losses, "the link is lost")


def run(data: bytes) -> Share:
    """One input. Its sixth choice says which node has the failing disk."""
    choices, stream = parted(data)
    steps = comparison.steps_of(stream)
    with (
        tempfile.TemporaryDirectory(prefix="lane-") as folder,
        FailingDisk.make(Path(folder)) as disk,
        mock.patch.object(ticker, "SPACE_INTERVAL_S", 0.0),
    ):
        disks = {"beta" if choices.number(5, 3) == 1 else "alpha": disk.mount}
        setup = dataclasses.replace(comparison.setup_of(choices), disks=disks)
        return comparison.compare(setup, lambda pair: Script(pair, choices, disk).run(steps))


def seeds() -> list[bytes]:
    return comparison.random_inputs(200, steps=16)
