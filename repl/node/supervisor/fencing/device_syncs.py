"""The holder's side: it syncs its device for as long as a primary keeps asking.

A sync outlasts the request that began it, so a take-over that is repeated joins it.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from repl.api.commands import HolderSync, JsonObject
from repl.attach.host import stack
from repl.attach.host.host import Host
from repl.attach.registry import Folder, Phase, Record
from repl.config.constants import NAME_PATTERN
from repl.messages.errors import UsageError
from repl.node.supervisor import file_work
from repl.node.supervisor.attachment_status import device_exists
from repl.node.supervisor.fencing.patience import IN_USE_S, STALL_S, Patience, SyncState
from repl.node.supervisor.services import local_device
from repl.node.tasks import Tasks

#: How long one request waits for the end of the sync.
WAIT_S: Final = 0.5
#: A sync is abandoned when no request has come for this long.
LASTS_S: Final = 10.0
#: An older result is no evidence, because the device may have new writes.
FRESH_S: Final = 2.0
#: A further pass takes what was written during the last one, or what a failed one has left.
PASSES_MAX: Final = 3
RETRY_PAUSE_S: Final = 0.5
#: How long a search for writers may take, which is less than `IN_USE_S`, and the pause before it.
SEARCH_S: Final = 10.0
SEARCH_PAUSE_S: Final = 1.0

_WHY: Final = {
    SyncState.STUCK: f"its device has completed no write for {STALL_S:g} s",
    SyncState.IN_USE: f"a process still has it open for writing after {IN_USE_S:g} s",
}

#: A volume, and the number of its hold.
_Key = tuple[str, int]


@dataclass(slots=True)
class _Sync:
    """One sync of a device."""

    record: Record
    patience: Patience
    #: The primary that has asked last.
    asker: str
    task: asyncio.Task[None] | None = None
    watcher: asyncio.Task[None] | None = None
    timer: asyncio.TimerHandle | None = None
    #: True until the first search has ended.
    has_writer: bool = True
    failure: str = ""
    ended_s: float | None = None


class DeviceSyncs:
    """The syncs of this node's devices. `run` is the folder of the control socket."""

    def __init__(self, run: Path) -> None:
        self._run = run
        self._syncs: dict[_Key, _Sync] = {}
        self._tasks = Tasks()

    async def close(self) -> None:
        for key in list(self._syncs):
            self._forget(key)
        await self._tasks.close()

    async def advance(self, command: HolderSync) -> JsonObject:
        """Begin or join a sync, wait a moment for it, and return its state. Raises UsageError."""
        if not NAME_PATTERN.fullmatch(command.volume):
            raise UsageError("The device cannot be synced.", "the volume's name is not valid")
        key = command.volume, command.number
        if (job := self._current(key)) is None:
            folder = Folder(self._run, command.volume)
            record = folder.load()
            if record is None and folder.link.is_symlink():
                return _result(SyncState.FAILED, "its daemon cannot read the device's record")
            if record is None or not _can_write(record, command.number):
                return _result(SyncState.DONE)
            job = self._begin(key, record, command.by)
        if command.is_frozen or command.by != job.asker:
            job.asker = command.by
            job.patience.excuse(time.monotonic())
        if job.timer is not None:
            job.timer.cancel()
        job.timer = asyncio.get_running_loop().call_later(LASTS_S, self._forget, key)
        state = await _await_state(job)
        if not state.is_running and self._syncs.get(key) is job:
            self._forget(key)
        return _result(state, _WHY.get(state, job.failure))

    def _current(self, key: _Key) -> _Sync | None:
        job = self._syncs.get(key)
        if job and job.ended_s is not None and time.monotonic() - job.ended_s > FRESH_S:
            self._forget(key)
        return self._syncs.get(key)

    def _begin(self, key: _Key, record: Record, asker: str) -> _Sync:
        job = _Sync(record, Patience(time.monotonic(), stack.written(record.device)), asker)
        job.task = self._tasks.start(self._write_back(job), "sync a device")
        job.watcher = self._tasks.start(_watch_writers(job), "watch a device's writers")
        self._syncs[key] = job
        return job

    def _forget(self, key: _Key) -> None:
        job = self._syncs.pop(key)
        for pending in (job.timer, job.task, job.watcher):
            if pending is not None:
                pending.cancel()

    async def _write_back(self, job: _Sync) -> None:
        record = job.record
        for _ in range(PASSES_MAX):
            before = stack.written(record.device)
            failure = await self._write_once(record.device)
            if not device_exists(record):
                break  # it was being detached, and the kernel has written it back
            # A failed sync may have dropped pages, so a later success does not make up for it.
            job.failure = job.failure or failure
            if not failure and stack.written(record.device) == before:
                break
        job.ended_s = time.monotonic()

    async def _write_once(self, device: str) -> str:
        """Return why the sync has failed, or "". Outwait a shortage that keeps it from starting."""
        while True:
            try:
                return await local_device.write_out(self._run, device)
            except OSError:
                await asyncio.sleep(RETRY_PAUSE_S)


async def _await_state(job: _Sync) -> SyncState:
    assert job.task is not None
    await asyncio.wait([job.task], timeout=WAIT_S)
    if job.ended_s is not None:
        return SyncState.FAILED if job.failure else SyncState.DONE
    written = stack.written(job.record.device)
    return job.patience.judge(time.monotonic(), written, has_writer=job.has_writer)


async def _watch_writers(job: _Sync) -> None:
    """Search beside the requests, so that no answer waits for it. Most syncs end before that."""
    while True:
        await asyncio.sleep(SEARCH_PAUSE_S)
        job.has_writer = await _has_writer(job.record)


def _can_write(record: Record, number: int) -> bool:
    """Return whether this is the device of that hold, and its cache can still reach the volume."""
    if record.holder != number or record.phase is Phase.ATTACHING:
        return False
    return (record.program is None or record.program.alive) and device_exists(record)


async def _has_writer(record: Record) -> bool:
    """Return whether a writer is known. A search that fails or hangs must cost no data."""

    def writers() -> list[int]:
        host = Host()
        points = [mount.point for mount in stack.mounts_of(host.mounts(), record.device)]
        return host.writers([record.device, *points])

    try:
        async with asyncio.timeout(SEARCH_S):
            found = await file_work.run(writers)
    except OSError:
        return False
    # The monitor of release 0.5 or older keeps its loop device open.
    return any(pid != record.guardian.pid for pid in found)


def _result(state: SyncState, why: str = "") -> JsonObject:
    return {"state": state.value, "why": why}
