"""What a worker does about its volume while its loop goes on and shows that it lives."""

from __future__ import annotations

import asyncio
import fcntl
import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from repl.api.commands import Adopt, Status
from repl.api.schema import PeerStatus, VolumeStatus, conform
from repl.core.model.read_check import ReadCheck
from repl.disk.replica.metadata.commit import Loaded, Metadata, MetadataFile
from repl.messages.errors import ReplError
from repl.messages.events import Note
from repl.node.worker import commands
from repl.node.worker.volume import ServedVolume
from repl.node.worker_settings import WorkerSettings

SIZE_BYTES = 1 << 20


def settings(folder: Path) -> dict[str, Any]:
    volume = {"name": "r0", "size_bytes": SIZE_BYTES, "backing": str(folder / "r0.img")}
    timeouts = {
        "peer_timeout_s": 5.0,
        "reconnect_grace_s": 1.0,
        "ping_interval_s": 1.0,
        "connect_timeout_s": 5.0,
        "reconnect_backoff_max_s": 2.0,
    }
    return {
        "node": "alpha",
        "state_dir": str(folder),
        "peer": None,
        "volume": volume,
        "timeouts": timeouts,
    }


def served(folder: Path, on_event: Callable[[Note], None] = lambda _note: None, message=None):
    return ServedVolume(
        asyncio.get_running_loop(),
        WorkerSettings.from_message(message or settings(folder)),
        on_change=lambda: None,
        on_event=on_event,
        on_watch_fd=lambda _fd: None,
        on_fatal=pytest.fail,
    )


def test_a_volume_that_a_killed_worker_held_is_opened_when_that_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("repl.disk.replica.backing.LOCK_WAIT_S", 0.1)
    notes: list[Note] = []

    async def follow() -> None:
        volume = served(tmp_path)
        volume.open()
        await volume.stop()
        volume = served(tmp_path, notes.append)
        with (tmp_path / "r0.img").open("rb") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            volume.open()
            volume.poll()
            assert volume.status()["problem"]["code"] == "BACKING_IN_USE"
        volume.poll()
        assert volume.status()["problem"] is None
        await volume.stop()

    asyncio.run(follow())
    (note,) = [note for note in notes if note.code == "VOLUME_NOT_OPENED"]
    assert ".:" not in note.text


def test_a_backing_that_stays_in_use_costs_no_reading_of_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loads: list[str] = []
    load = Metadata.load

    def counted(file: MetadataFile, name: str, path: str) -> Loaded:
        loads.append(name)
        return load(file, name, path)

    async def look() -> None:
        volume = served(tmp_path)
        volume.open()
        await volume.stop()
        monkeypatch.setattr(Metadata, "load", counted)
        monkeypatch.setattr("repl.disk.replica.backing.LOCK_WAIT_S", 0)
        with (tmp_path / "r0.img").open("rb") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            volume = served(tmp_path)
            volume.open()
            for _ in range(5):
                volume.poll()
            assert volume.status()["problem"]["code"] == "BACKING_IN_USE"

    asyncio.run(look())
    assert len(loads) == 1


def test_an_image_that_is_adopted_is_written_out_beside_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "r0.img").write_bytes(bytes(SIZE_BYTES))
    threads: list[threading.Thread] = []

    def noted(*_arguments: object) -> None:
        threads.append(threading.current_thread())

    async def adopt() -> None:
        volume = served(tmp_path)
        volume.open()
        assert volume.status()["problem"]["code"] == "BACKING_UNKNOWN"
        monkeypatch.setattr(os, "posix_fadvise", noted)
        await commands.run(volume, Adopt())
        assert volume.status()["problem"] is None
        await volume.stop()

    asyncio.run(adopt())
    assert threads[0] is not threading.main_thread()


@pytest.mark.parametrize("spin", [True, False])
def test_the_setting_of_the_spin_reaches_the_engine(tmp_path: Path, spin: bool) -> None:
    async def follow() -> None:
        message = settings(tmp_path)
        message["volume"]["spin"] = spin
        volume = served(tmp_path, message=message)
        volume.open()
        assert volume._engine is not None
        assert volume._engine.spin._enabled is spin
        volume._engine.spin.spun_s = 1.5
        assert volume.status()["spun_s"] == 1.5
        await volume.stop()

    asyncio.run(follow())


def test_the_setting_of_the_lane_applies_at_the_start_and_at_a_reload(tmp_path: Path) -> None:
    async def follow() -> None:
        message = settings(tmp_path)
        message["volume"]["lane"] = False
        volume = served(tmp_path, message=message)
        volume.open()
        assert not volume.require_open().lane.is_enabled
        message["volume"]["lane"] = True
        volume.reconfigure(WorkerSettings.from_message(message))
        assert volume.require_open().lane.is_enabled
        await volume.stop()

    asyncio.run(follow())


def test_the_check_of_reads_applies_at_the_start_and_at_a_reload(tmp_path: Path) -> None:
    async def follow() -> None:
        message = settings(tmp_path)
        volume = served(tmp_path, message=message)
        volume.open()
        state = volume.require_open().volume.verification.state
        assert state.read_check is ReadCheck.HEAL
        message["volume"]["read_check"] = "strict"
        volume.reconfigure(WorkerSettings.from_message(message))
        assert state.read_check is ReadCheck.STRICT
        await volume.stop()

    asyncio.run(follow())


def test_the_reported_status_is_that_of_the_schema(tmp_path):
    async def scenario():
        message = settings(tmp_path) | {"peer": {"name": "aaron", "addresses": ["127.0.0.1:1"]}}
        volume = served(tmp_path, message=message)
        closed = volume.status()
        volume.open()
        opened = volume.status()
        await volume.stop()
        return closed, opened

    for status in asyncio.run(scenario()):
        assert conform(VolumeStatus, status) == status
        assert status.keys() >= VolumeStatus.__required_keys__
        assert status["peers"][0].keys() >= PeerStatus.__required_keys__


def test_a_volume_that_is_not_open_answers_commands_with_its_problem(tmp_path: Path) -> None:
    (tmp_path / "r0.img").write_bytes(bytes(SIZE_BYTES))
    given = {"peer": "beta", "source": "beta", "text": "hello", "name": "s", "kind": "operator"}
    given |= {"node": "beta", "volume_id": "1" * 16}

    async def ask_all() -> None:
        volume = served(tmp_path)
        volume.open()
        for command in commands.handles.table.keys() - {Adopt, Status}:
            with pytest.raises(ReplError) as caught:
                await commands.run(volume, command(**given))
            assert caught.value.code == "BACKING_UNKNOWN", command.verb
        assert (await commands.run(volume, Status()))["problem"]["code"] == "BACKING_UNKNOWN"

    asyncio.run(ask_all())
