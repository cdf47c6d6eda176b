"""A monitor's life cycle, and what is left after each kind of exit."""

from __future__ import annotations

import asyncio
import errno
import os
import signal
import threading
from collections.abc import Awaitable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from nbdserver import protocol as nbd
from nbdserver.export import ExportInfo, Refusal
from repl.attach.host import release, systemd
from repl.attach.host.host import RunResult
from repl.attach.host.mounts import Mount
from repl.attach.host.processes import ProcessId
from repl.attach.monitor.history import TAKEN_OVER, Generation
from repl.attach.monitor.process import FORCE_DETACH_EXIT_STATUS, Monitor, MonitorSettings
from repl.attach.registry import ATTEMPT_SIGNAL, FORCE_SIGNAL, Folder, Phase
from repl.messages.errors import ReplError
from tests.attach.errors import raises_code
from tests.attach.fake_nbd import OTHER, SIZE_BYTES, FakeDaemon, FakeNbd
from tests.attach.fakes import DEVICE, Diary, FakeDriver, FakeHost, failure
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE


@dataclass
class Guarded:
    """One monitor in this process, its surroundings, and what it announced."""

    folder: Folder
    server: FakeNbd
    daemon: FakeDaemon
    diary: Diary
    host: FakeHost
    driver: FakeDriver
    announced: list[str] = field(default_factory=list)
    announce_fails: bool = False

    def announce(self, device: str) -> None:
        if self.announce_fails:
            raise BrokenPipeError
        self.announced.append(device)

    def monitor(self, dead_after_s: float = 0.3) -> Monitor:
        address = str(self.server.path)
        order = MonitorSettings("r0", address, "mount", dead_after_s)
        return Monitor(order, self.folder, self.driver, self.host, self.daemon, self.announce)

    def why_lost(self) -> str:
        """Return the force-detach reason that the detaching command would see."""
        return self.folder.why_lost(ProcessId.of(os.getpid()))

    async def until(self, phase: Phase) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while (record := self.folder.load()) is None or record.phase is not phase:
                await asyncio.sleep(0.01)


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Guarded]:
    folder = Folder(tmp_path, "r0")
    folder.make()
    diary = Diary()
    yield Guarded(
        folder, FakeNbd(tmp_path / "nbd"), FakeDaemon(), diary, FakeHost(diary), FakeDriver(diary)
    )
    assert not folder.path.exists()


def send(number: signal.Signals) -> None:
    os.kill(os.getpid(), number)


def full(path: Path, *_: object) -> None:
    """Stand in for what writes to a file."""
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


async def run(guarded: Guarded, monitor: Monitor, *story: Awaitable[None]) -> int:
    """Run the monitor beside the story's coroutines; return its exit status."""
    await guarded.server.start()
    try:
        async with asyncio.timeout(DEADLINE_S):
            status, *_ = await asyncio.gather(monitor.run(), *story)
            assert isinstance(status, int)
            return status
    finally:
        if guarded.server._server is not None:
            await guarded.server.stop()


def test_attached_device_is_announced_and_recorded(guarded: Guarded) -> None:
    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        record = guarded.folder.load()
        assert record is not None
        assert (record.device, record.mark, record.made_by) == (DEVICE, "fake mark", "mount")
        assert record.guardian.pid == os.getpid() and record.frozen == ""
        assert guarded.announced == [DEVICE]
        send(signal.SIGTERM)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0
    assert guarded.diary == ["attach", "detach"]
    assert guarded.why_lost() == ""


def is_open_at_first(guarded: Guarded) -> None:
    """Let the driver find the device open at the first detach."""

    def detach(device: Path) -> None:
        guarded.diary.note("detach")
        if guarded.diary.count("detach") == 1:
            raise failure()

    guarded.driver.detach = detach  # type: ignore[method-assign]


def test_attempt_keeps_a_device_that_is_open_until_the_next_attempt(guarded: Guarded) -> None:
    is_open_at_first(guarded)

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        before = guarded.folder.load()
        send(ATTEMPT_SIGNAL)
        while not guarded.folder.load().refusals:
            await asyncio.sleep(0.01)
        assert guarded.folder.load() == replace(before, refusals=1)
        assert guarded.folder.is_linked()
        assert guarded.diary == ["attach", "detach", "keep"]
        send(ATTEMPT_SIGNAL)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0


def test_attempt_detaches_a_device_that_is_closed_before_it_is_kept(guarded: Guarded) -> None:
    is_open_at_first(guarded)
    guarded.driver.cancel_detach = lambda device: False  # type: ignore[method-assign]

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(ATTEMPT_SIGNAL)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0
    assert guarded.diary == ["attach", "detach", "detach"]


def test_used_device_is_detached_when_its_user_is_done(guarded: Guarded) -> None:
    guarded.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)
        await asyncio.sleep(0.5)
        assert guarded.diary == ["attach"]
        guarded.host.table = []

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0
    assert guarded.diary == ["attach", "detach"]


@pytest.mark.parametrize("cause", ["systemd", "a thread that fails"])
@pytest.mark.parametrize("busy", [False, True])
def test_release_unmounts_or_else_syncs_before_it_uses_force(guarded, monkeypatch, cause, busy):
    monkeypatch.setattr(release, "BUSY_S", 0.0)
    monkeypatch.setattr(systemd, "is_stopping_own_scope", lambda: cause == "systemd")
    guarded.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]
    guarded.host.says = {"umount": RunResult(32 if busy else 0, ""), "mount": RunResult(32, "")}

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        if cause == "systemd":
            send(systemd.RELEASE_SIGNAL)
        else:
            threading.Thread(target=lambda: 1 / 0).start()

    status = asyncio.run(run(guarded, guarded.monitor(), story()))
    if busy:
        assert status == FORCE_DETACH_EXIT_STATUS
        assert guarded.diary[:5] == ["attach", "umount", "sync", "mount", "cut off"]
    else:
        assert (status, guarded.diary) == (0, ["attach", "umount", "detach"])


def test_stop_of_the_mount_unit_alone_leaves_a_busy_filesystem_writable(
    guarded, monkeypatch, caplog
):
    monkeypatch.setattr(release, "BUSY_S", 0.0)
    monkeypatch.setattr(release, "BUSY_UNFORCED_S", 0.0)
    guarded.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]
    guarded.host.says = {"umount": RunResult(32, "")}

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(systemd.RELEASE_SIGNAL)
        while not any(record.levelname == "WARNING" for record in caplog.records):
            await asyncio.sleep(0.01)
        assert guarded.diary == ["attach", "umount", "sync"]
        guarded.host.says = {}
        send(systemd.RELEASE_SIGNAL)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0


def test_release_of_a_device_that_answers_nothing_ends_by_force(guarded, monkeypatch):
    monkeypatch.setattr(release, "STALL_S", 0.0)
    monkeypatch.setattr(systemd, "is_stopping_own_scope", lambda: True)
    guarded.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]
    failed = threading.Event()
    guarded.host.after = lambda program: failed.wait(DEADLINE_S)
    monkeypatch.setattr(guarded.driver, "force_detach", lambda device: failed.set())

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(systemd.RELEASE_SIGNAL)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == FORCE_DETACH_EXIT_STATUS
    assert failed.is_set()


def test_dead_daemon_takes_the_device_from_its_users(guarded: Guarded) -> None:
    guarded.host.table = [
        Mount("/mnt", "ext4", DEVICE, "7:99"),
        Mount("/mnt/again", "ext4", DEVICE, "7:99"),
    ]

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        await guarded.server.stop()

    status = asyncio.run(run(guarded, guarded.monitor(), story()))
    assert status == FORCE_DETACH_EXIT_STATUS
    assert guarded.diary == ["attach", "cut off", "umount", "umount"]
    unmounted = [command for command in guarded.host.commands if command[0] == "umount"]
    assert unmounted == [("umount", "--lazy", "/mnt/again"), ("umount", "--lazy", "/mnt")]


def test_volume_taken_over_elsewhere_is_force_detached_at_once(guarded: Guarded) -> None:
    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        guarded.daemon.entries = [Generation(2, OTHER), *guarded.daemon.entries]
        guarded.server.drop()

    assert asyncio.run(run(guarded, guarded.monitor(60.0), story())) == FORCE_DETACH_EXIT_STATUS
    assert guarded.diary == ["attach", "cut off"]


def test_frozen_device_says_so_in_its_record(guarded: Guarded) -> None:
    async def frozen() -> str:
        record = guarded.folder.load()
        return record.frozen if record is not None else ""

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        guarded.server.answer = Refusal(nbd.Reply.ERR_POLICY, "r0 is secondary on alpha")
        guarded.server.drop()
        while await frozen() != "r0 is secondary on alpha":
            await asyncio.sleep(0.01)
        guarded.server.answer = ExportInfo("r0", SIZE_BYTES)
        while await frozen():
            await asyncio.sleep(0.01)
        send(signal.SIGTERM)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0


def test_full_filesystem_below_the_record_takes_no_device_away(
    guarded: Guarded, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        monkeypatch.setattr(Path, "write_text", full)
        guarded.server.drop()
        while "resumed" not in caplog.text:
            await asyncio.sleep(0.01)
        send(signal.SIGTERM)

    with caplog.at_level("INFO"):
        assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0
    assert guarded.diary == ["attach", "detach"]
    assert "No space left" in caplog.text


def test_device_that_cannot_be_recorded_is_not_made(
    guarded: Guarded, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "write_text", full)
    with raises_code("ATTACH_FAILED") as failed:
        asyncio.run(run(guarded, guarded.monitor()))
    assert "No space left" in failed.value.why
    assert guarded.diary == []


def test_operator_may_force_detached_a_device_that_is_used(guarded: Guarded) -> None:
    guarded.host.claimed = {DEVICE}

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(FORCE_SIGNAL)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == FORCE_DETACH_EXIT_STATUS
    assert guarded.diary == ["attach", "cut off"]


@pytest.mark.parametrize(
    ("refusal", "next_step"),
    [
        (Refusal(nbd.Reply.ERR_POLICY, "r0 is secondary here"), "replctl promote r0"),
        (Refusal(nbd.Reply.ERR_UNKNOWN, "alpha has no volume r0"), "replctl status"),
    ],
)
def test_volume_that_is_not_served_is_not_attached(
    guarded: Guarded, refusal: Refusal, next_step: str
) -> None:
    guarded.server.answer = refusal
    with pytest.raises(ReplError) as refused:
        asyncio.run(run(guarded, guarded.monitor()))
    assert (refused.value.code, refused.value.why) == ("NOT_PRIMARY", refusal.message)
    assert refused.value.next_step == next_step
    assert guarded.diary == []


def test_read_only_export_is_not_attached(guarded: Guarded) -> None:
    guarded.server.answer = ExportInfo("r0", SIZE_BYTES, read_only=True)
    with pytest.raises(ReplError) as refused:
        asyncio.run(run(guarded, guarded.monitor()))
    assert refused.value.code == "ATTACH_IMPOSSIBLE"


def test_absent_daemon_is_told_from_a_refusal(guarded: Guarded) -> None:
    async def alone() -> int:
        return await guarded.monitor().run()

    with raises_code("ATTACH_FAILED") as failed:
        asyncio.run(alone())
    assert failed.value.code == "ATTACH_FAILED"


def test_held_attaching_ends_when_it_is_asked_to(guarded: Guarded) -> None:
    guarded.server.answer = None

    async def story() -> None:
        await guarded.until(Phase.ATTACHING)
        while not guarded.server.connections:
            await asyncio.sleep(0.01)
        send(FORCE_SIGNAL)

    with raises_code("ATTACH_FAILED"):
        asyncio.run(run(guarded, guarded.monitor(), story()))
    assert guarded.diary == []


def test_failed_driver_is_reported_with_its_message(guarded: Guarded) -> None:
    guarded.diary.trouble["attach"] = failure("The driver failed.")
    with pytest.raises(ReplError, match="The driver failed"):
        asyncio.run(run(guarded, guarded.monitor()))


def make_slow(guarded: Guarded) -> None:
    """Make the driver's attach block until the device is force-detached."""
    released = threading.Event()

    def attach(address: str, export: str) -> Path:
        guarded.diary.note("attach")
        assert released.wait(DEADLINE_S)
        raise failure("It was cut off.")

    def force_detach(device: Path | None) -> None:
        assert device is None
        released.set()

    guarded.driver.attach = attach  # type: ignore[method-assign]
    guarded.driver.force_detach = force_detach  # type: ignore[method-assign]


def test_slow_driver_is_force_detached_on_request(guarded: Guarded) -> None:
    make_slow(guarded)

    async def story() -> None:
        while guarded.diary != ["attach"]:
            await asyncio.sleep(0.01)
        send(FORCE_SIGNAL)

    with pytest.raises(ReplError, match="It was cut off"):
        asyncio.run(run(guarded, guarded.monitor(), story()))


def test_device_that_is_dead_before_it_is_made_is_force_detached(guarded: Guarded) -> None:
    """The kernel reads from a new device, and would wait for ever."""
    make_slow(guarded)

    async def story() -> None:
        while guarded.diary != ["attach"]:
            await asyncio.sleep(0.01)
        await guarded.server.stop()

    with raises_code("ATTACH_FAILED") as failed:
        asyncio.run(run(guarded, guarded.monitor(), story()))
    assert str(guarded.server.path) in failed.value.why


def test_device_that_nobody_waits_for_is_detached(guarded: Guarded) -> None:
    guarded.announce_fails = True
    assert asyncio.run(run(guarded, guarded.monitor())) == 0
    assert guarded.diary == ["attach", "detach"]


def test_giving_back_is_tried_until_it_succeeds(guarded: Guarded) -> None:
    attempts = iter([failure("Still open somewhere."), failure("Still."), None])

    def detach(device: Path) -> None:
        guarded.diary.note("detach")
        trouble = next(attempts)
        if trouble is not None:
            raise trouble

    guarded.driver.detach = detach  # type: ignore[method-assign]

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)

    assert asyncio.run(run(guarded, guarded.monitor(), story())) == 0
    assert guarded.diary == ["attach", "detach", "detach", "detach"]


def test_device_that_cannot_be_written_out_is_force_detached(guarded: Guarded) -> None:
    guarded.diary.trouble["detach"] = OSError(errno.EIO, "Input/output error")

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)

    status = asyncio.run(run(guarded, guarded.monitor(), story()))
    assert status == FORCE_DETACH_EXIT_STATUS
    assert guarded.diary == ["attach", "detach", "cut off"]
    assert "Input/output error" in guarded.why_lost()


def test_bug_in_the_monitor_leaves_no_device_unguarded(guarded: Guarded) -> None:
    def broken() -> list[Mount]:
        if threading.current_thread() is threading.main_thread():
            raise RuntimeError("a bug")
        return []

    guarded.host.mounts = broken  # type: ignore[method-assign]

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)

    with pytest.raises(RuntimeError, match="a bug"):
        asyncio.run(run(guarded, guarded.monitor(), story()))
    assert guarded.diary == ["attach", "cut off"]


def waits_until_force_detached(guarded: Guarded) -> threading.Event:
    """Make the detach block until a force-detach. Return an event that is set when it starts."""
    answered, begun = threading.Event(), threading.Event()

    def detach(device: Path) -> None:
        guarded.diary.note("detach")
        begun.set()
        assert answered.wait(DEADLINE_S)
        raise OSError(errno.EIO, "its requests have failed")

    def force_detach(device: Path | None) -> None:
        guarded.diary.note("cut off")
        answered.set()

    guarded.driver.detach, guarded.driver.force_detach = detach, force_detach  # type: ignore[method-assign]
    return begun


def test_device_that_waits_to_be_written_out_can_be_force_detached(guarded: Guarded) -> None:
    begun = waits_until_force_detached(guarded)

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)
        await asyncio.to_thread(begun.wait, DEADLINE_S)
        send(FORCE_SIGNAL)

    status = asyncio.run(run(guarded, guarded.monitor(), story()))
    assert status == FORCE_DETACH_EXIT_STATUS
    assert guarded.diary == ["attach", "detach", "cut off"]


@pytest.mark.parametrize("cause", ["gone", "taken over"])
def test_device_that_is_being_detached_is_force_detached_when_it_is_dead(
    guarded: Guarded, caplog: pytest.LogCaptureFixture, cause: str
) -> None:
    """A process still has it open, and its requests would wait for ever."""
    begun = waits_until_force_detached(guarded)

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)
        await asyncio.to_thread(begun.wait, DEADLINE_S)
        if cause == "gone":
            await guarded.server.stop()
        else:
            guarded.daemon.entries = [Generation(2, OTHER), *guarded.daemon.entries]
            guarded.server.drop()

    status = asyncio.run(run(guarded, guarded.monitor(), story()))
    assert status == FORCE_DETACH_EXIT_STATUS
    assert guarded.diary == ["attach", "detach", "cut off"]
    reason = str(guarded.server.path) if cause == "gone" else TAKEN_OVER
    assert reason in caplog.text and reason in guarded.why_lost()


def test_device_that_is_being_detached_waits_for_a_daemon_that_comes_back(
    guarded: Guarded,
) -> None:
    answered, begun = threading.Event(), threading.Event()

    def detach(device: Path) -> None:
        guarded.diary.note("detach")
        begun.set()
        assert answered.wait(DEADLINE_S)

    guarded.driver.detach = detach  # type: ignore[method-assign]

    def frozen() -> str:
        record = guarded.folder.load()
        assert record is not None and record.phase is Phase.ENDING
        return record.frozen

    async def story() -> None:
        await guarded.until(Phase.ATTACHED)
        send(signal.SIGTERM)
        await asyncio.to_thread(begun.wait, DEADLINE_S)
        await guarded.server.stop()
        while not frozen():
            await asyncio.sleep(0.01)
        await guarded.server.start()
        while frozen():
            await asyncio.sleep(0.01)
        answered.set()

    assert asyncio.run(run(guarded, guarded.monitor(5.0), story())) == 0
    assert guarded.diary == ["attach", "detach"]
