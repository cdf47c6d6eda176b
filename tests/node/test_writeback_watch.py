"""A lost write that only a dead worker was told of is known to the next one."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nbdserver.linux.writeback import LostWrites
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.worker.volume import ServedVolume
from repl.node.worker_settings import WorkerSettings
from repl.node.writeback_watch import WritebackWatch
from tests.node.daemon_parts import configuration, run, running, until, until_volume
from tests.node.worker.test_volume import served, settings
from tests.support.small_disk import device_that_writes_nothing, drop_cached, needs_loop

SIZE_BYTES = 1 << 20


@needs_loop
def test_the_watch_sees_an_error_that_only_a_closed_file_got(tmp_path: Path) -> None:
    watch = WritebackWatch()
    with device_that_writes_nothing(tmp_path / "full", SIZE_BYTES) as device:
        with contextlib.closing(LostWrites.of(device)) as told:
            watch.take(os.open(device, os.O_RDONLY))
            assert not watch.saw_loss()
            with open(device, "r+b", buffering=0) as written:
                written.write(b"n" * 4096)
                with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                    os.fsync(written.fileno())
            assert told.look()
        drop_cached(device)
        with contextlib.closing(LostWrites.of(device)) as late:
            assert not late.look(), "the system tells whoever comes later, so no watch is needed"
        assert watch.saw_loss() and watch.saw_loss()
        watch.close()
        assert not watch.saw_loss()


def heir(folder: Path, lost_writes: bool, watched: list[str]) -> ServedVolume:
    given: dict[str, Any] = settings(folder)
    given["volume"]["lost_writes"] = lost_writes

    def take(fd: int) -> None:
        watched.append(os.readlink(f"/proc/self/fd/{fd}"))

    return ServedVolume(
        asyncio.get_running_loop(),
        WorkerSettings.from_message(given),
        on_change=lambda: None,
        on_event=lambda _note: None,
        on_watch_fd=take,
        on_fatal=pytest.fail,
    )


def test_a_replica_with_a_lost_write_fails_and_stays_watched_until_that_is_stored(
    tmp_path: Path,
) -> None:
    async def follow() -> None:
        volume = served(tmp_path)
        volume.open()
        await volume.stop()
        watched: list[str] = []
        volume = heir(tmp_path, True, watched)
        volume.open()
        assert volume.status()["disk_state"] == "failed"
        assert watched == []
        async with asyncio.timeout(20.0):
            while not watched:
                volume.poll()
                await asyncio.sleep(0.01)
        volume.poll()
        assert watched == [str(tmp_path / "r0.img")]
        await volume.stop()
        # Its metadata says so by itself now.
        volume = heir(tmp_path, False, watched)
        volume.open()
        assert volume.status()["disk_state"] == "inconsistent"
        assert len(watched) == 2
        await volume.stop()

    asyncio.run(follow())


def started_again(worker: WorkerProcess, starts: int) -> bool:
    return worker.starts > starts


def test_the_next_worker_is_told_what_the_watch_saw(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with running(configuration(tmp_path)) as supervisor:
            worker = supervisor.workers["r0"]
            for lost in (False, True):
                monkeypatch.setattr(WritebackWatch, "saw_loss", Mock(return_value=lost))
                await until_volume(worker, lambda volume: volume["problem"] is None)
                starts, pid = worker.starts, worker.pid
                assert pid is not None
                os.kill(pid, signal.SIGKILL)
                await until(worker, partial(started_again, worker, starts))
                given = await worker.request("settings", {}, 20.0)
                assert given["volume"]["lost_writes"] is lost

    run(scenario)
