"""Finding, starting and stopping monitors, with small real processes in their place."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from repl.attach import attachments as attaching
from repl.attach.attachments import Attachments, Leftover
from repl.attach.host.mounts import Mount
from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder, Phase, Record
from repl.messages.errors import PermissionRefused, Refused, ReplError, TimedOut
from tests.attach.errors import raises_code
from tests.attach.fakes import DEVICE, FakeDriver, FakeHost, refusal
from tests.support.daemon import ROOT, wait_for

WHERE = "/run/repl/nbd.sock"
#: Writes its record, answers as it is told to, and ends at SIGTERM or SIGRTMIN.
STAND_IN = """
import json, os, signal, sys
from dataclasses import replace
from pathlib import Path
from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder, Phase, Record
order = json.loads(sys.stdin.readline())
folder = Folder(Path(order["run"]), order["volume"])
ended = []
for number in (signal.SIGTERM, signal.SIGRTMIN):
    signal.signal(number, lambda number, frame: ended.append(number))
me = ProcessId.of(os.getpid())
phase = Phase(order.get("phase", "attached"))
folder.save(Record(order["volume"], "nbdfuse", me, order["made_by"], phase, order["device"], "m"))
os.write(1, order["answer"].encode())
if order["stays"]:
    while not ended:
        signal.pause()
    folder.log_path.write_text(signal.Signals(ended[0]).name)
if order.get("killed"):
    os.kill(me.pid, signal.SIGKILL)
lost = order.get("lost", "")
if lost:
    folder.save(replace(folder.load(), frozen=lost))
folder.remove(lost=bool(lost))
"""


@dataclass
class Here:
    """Attachments whose monitors are stand-ins. `told` is added to their settings."""

    run: Path
    host: FakeHost
    told: dict[str, Any]
    started: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def start(self, order: dict[str, Any]) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [sys.executable, "-c", STAND_IN],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
        )
        assert process.stdin is not None
        process.stdin.write(json.dumps({**order, **self.told}).encode() + b"\n")
        process.stdin.close()
        self.started.append(process)
        return process

    @property
    def attachments(self) -> Attachments:
        return Attachments(self.run, self.host, self.start)

    @property
    def folder(self) -> Folder:
        return Folder(self.run, "r0")

    def ended_by(self) -> str:
        """Wait until the last stand-in has ended; return the signal that it was sent."""
        self.started[-1].wait(20)
        return self.folder.last_log_line()


@pytest.fixture
def here(tmp_path: Path) -> Iterator[Here]:
    told = {"device": DEVICE, "answer": json.dumps({"device": DEVICE}) + "\n", "stays": True}
    place = Here(tmp_path, FakeHost(), told)
    yield place
    for process in place.started:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


def left_behind(here: Here, phase: Phase = Phase.ATTACHED, device: str = DEVICE) -> None:
    """Leave the record of a monitor that is dead."""
    with subprocess.Popen(["sleep", "60"]) as process:
        dead = ProcessId.of(process.pid)
        process.kill()
    here.folder.make()
    here.folder.save(Record("r0", "nbdfuse", dead, "mount", phase, device, "m"))


def test_monitor_that_was_just_starting_leaves_no_folder(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A signal ends it before it knows of its folder."""

    def start(order: dict[str, Any]) -> subprocess.Popen[bytes]:
        here.started.append(subprocess.Popen(["sleep", "60"], stdout=subprocess.PIPE))
        return here.started[-1]

    monkeypatch.setattr(attaching, "ATTACH_TIMEOUT_S", 0.1)
    with pytest.raises(TimedOut):
        Attachments(here.run, here.host, start).attach("r0", WHERE, "attach")
    assert not here.folder.path.exists()


def test_device_of_a_new_monitor_is_returned(here: Here) -> None:
    found = here.attachments.attach("r0", WHERE, "attach", 7.0)
    assert (found.device, found.driver, found.new) == (DEVICE, "nbdfuse", True)
    assert list(here.attachments.all()) == [here.attachments.find("r0")]


def test_attached_volume_is_not_attached_again(here: Here) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    again = here.attachments.attach("r0", WHERE, "mount")
    assert (again.device, again.new, again.made_by) == (DEVICE, False, "attach")
    assert len(here.started) == 1


def test_detached_volume_is_gone(here: Here) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    here.attachments.detach("r0")
    assert here.ended_by() == "SIGTERM"
    assert here.attachments.find("r0") is None and not here.folder.path.exists()
    with pytest.raises(Refused) as refused:
        here.attachments.detach("r0")
    assert refused.value.code == "NOT_ATTACHED"


def test_device_that_is_force_detached_while_it_is_detached_is_an_error(here: Here) -> None:
    here.told |= {"lost": "nothing answers"}
    here.attachments.attach("r0", WHERE, "attach")
    with raises_code("WRITES_LOST") as lost:
        here.attachments.detach("r0")
    assert (lost.value.code, lost.value.exit_status) == ("WRITES_LOST", 1)
    assert DEVICE in lost.value.why and lost.value.why.endswith(": nothing answers")
    # With force, the loss is expected and not an error.
    here.attachments.attach("r0", WHERE, "attach")
    here.attachments.detach("r0", force=True)
    # The next attachment does not inherit the loss.
    here.told |= {"lost": ""}
    here.attachments.attach("r0", WHERE, "attach")
    here.attachments.detach("r0")


@pytest.mark.parametrize("works", [True, False])
def test_device_whose_monitor_is_killed_while_it_is_detached_is_cleared(
    here: Here, monkeypatch: pytest.MonkeyPatch, works: bool
) -> None:
    driver = FakeDriver(here.host.diary)
    driver.name, driver.outlives_monitor = "fuse", works
    monkeypatch.setattr(attaching, "drivers_for", lambda *_: [driver])
    here.told |= {"killed": True}
    here.attachments.attach("r0", WHERE, "attach")
    if works:
        # The device was flushed on its last close.
        here.attachments.detach("r0")
    else:
        with raises_code("WRITES_LOST"):
            here.attachments.detach("r0")
    assert here.host.diary == ["cut off"] and not here.folder.path.exists()


def test_device_whose_program_has_ended_is_not_served(here: Here) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    record, found = here.folder.load(), here.attachments.find("r0")
    assert record is not None and found is not None and found.served
    with subprocess.Popen(["true"]) as program:
        program.wait()
        here.folder.save(replace(record, program=ProcessId.of(program.pid)))
    found = here.attachments.find("r0")
    assert found is not None and not found.served


def test_used_device_is_not_detached(here: Here) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    here.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]
    with raises_code("DEVICE_IN_USE", Refused) as refused:
        here.attachments.detach("r0")
    assert "replctl umount /mnt" in refused.value.next_step
    here.host.table, here.host.claimed = [], {DEVICE}
    with pytest.raises(Refused) as refused:
        here.attachments.detach("r0")
    assert refused.value.code == "DEVICE_IN_USE" and "lsblk" in refused.value.next_step
    here.host.held_elsewhere_by = ["88 (dockerd)"]
    with raises_code("DEVICE_IN_USE", Refused) as refused:
        here.attachments.detach("r0")
    assert refused.value.why.endswith(": 88 (dockerd)")
    here.attachments.detach("r0", force=True)
    assert here.ended_by() == "SIGRTMIN"


def test_open_device_is_not_detached(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attaching, "CLOSE_TIMEOUT_S", 0.0)
    here.attachments.attach("r0", WHERE, "attach")
    here.host.held_by = ["77 (qemu-system-x86)"]
    with raises_code("DEVICE_IN_USE", Refused) as refused:
        here.attachments.detach("r0")
    assert "77 (qemu-system-x86)" in refused.value.why
    # The monitor reports the first signal that it gets.
    here.attachments.detach("r0", force=True)
    assert here.ended_by() == "SIGRTMIN"


def test_frozen_device_is_not_waited_for(here: Here) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    record = here.folder.load()
    assert record is not None
    here.folder.save(
        Record("r0", "nbdfuse", record.guardian, "attach", Phase.ATTACHED, DEVICE, "m",
               frozen="it is secondary")
    )  # fmt: skip
    with pytest.raises(Refused) as refused:
        here.attachments.detach("r0")
    assert (refused.value.code, refused.value.why) == ("ATTACH_FROZEN", "it is secondary")


def test_error_of_a_monitor_is_raised_as_it_was(here: Here) -> None:
    error = refusal("r0 is not served here.", code="NOT_PRIMARY")
    here.told |= {"answer": json.dumps({"error": error.to_json()}) + "\n", "stays": False}
    with pytest.raises(Refused, match="not served here") as refused:
        here.attachments.attach("r0", WHERE, "attach")
    assert refused.value.code == "NOT_PRIMARY"


@pytest.mark.parametrize("answer", ["", "Traceback\n", "[]\n", "{}\n"])
def test_monitor_that_ends_without_an_answer_is_an_error(here: Here, answer: str) -> None:
    here.told |= {"answer": answer, "stays": False}
    with pytest.raises(ReplError) as failed:
        here.attachments.attach("r0", WHERE, "attach")
    assert failed.value.code == "ATTACH_FAILED"
    assert str(here.folder.log_path) in failed.value.next_step


def test_monitor_that_is_held_is_ended_in_time(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attaching, "ATTACH_TIMEOUT_S", 1.0)
    here.told |= {"answer": "", "phase": "attaching"}
    with pytest.raises(TimedOut):
        here.attachments.attach("r0", WHERE, "attach")
    assert here.ended_by() == "SIGRTMIN"


def being_detached(here: Here) -> subprocess.Popen[bytes]:
    """Start a monitor that is in the middle of a detach."""
    here.told |= {"phase": "ending"}
    here.folder.make()
    monitor = here.start({"run": str(here.run), "volume": "r0", "made_by": "attach"})
    wait_for(here.folder.load, what="the stand-in has its record")
    here.told |= {"phase": "attached"}
    return monitor


def test_attaching_waits_for_a_monitor_that_is_about_to_end(here: Here) -> None:
    first = being_detached(here)
    threading.Timer(0.3, first.terminate).start()
    assert here.attachments.attach("r0", WHERE, "attach").new


def test_device_that_is_being_detached_and_held_is_refused_at_once(here: Here) -> None:
    monitor = being_detached(here)
    here.host.held_by = [f"{monitor.pid} (python)", "77 (dd)"]
    began_s = time.monotonic()
    with raises_code("ATTACH_BUSY", Refused) as refused:
        here.attachments.attach("r0", WHERE, "attach")
    assert time.monotonic() - began_s < attaching.DETACHING_TIMEOUT_S
    assert refused.value.why.endswith(f"{DEVICE}: 77 (dd)")
    assert "replctl detach r0 --force" in refused.value.next_step


@pytest.mark.parametrize(
    ("frozen", "why"),
    [("", "flushing"), ("no repld", "no repld")],
)
def test_device_that_is_detached_slowly_is_refused_soon(
    here: Here, monkeypatch: pytest.MonkeyPatch, frozen: str, why: str
) -> None:
    monitor = being_detached(here)
    # The monitor itself has the device open while it writes it out.
    here.host.held_by = [f"{monitor.pid} (python)"]
    record = here.folder.load()
    assert record is not None
    here.folder.save(replace(record, frozen=frozen))
    monkeypatch.setattr(attaching, "DETACHING_TIMEOUT_S", 0.2)
    with raises_code("ATTACH_BUSY", Refused) as refused:
        here.attachments.attach("r0", WHERE, "attach")
    assert why in refused.value.why
    assert refused.value.next_step.startswith("wait")


def test_attaching_that_was_killed_is_waited_for(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.told |= {"phase": "attaching"}
    here.folder.make()
    here.start({"run": str(here.run), "volume": "r0", "made_by": "attach"})
    wait_for(here.folder.load, what="the stand-in has its record")
    monkeypatch.setattr(attaching, "END_TIMEOUT_S", 0.2)
    with pytest.raises(TimedOut):
        here.attachments.attach("r0", WHERE, "attach")


def test_detaching_that_takes_too_long_names_who_holds_it(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    monkeypatch.setattr(attaching, "END_TIMEOUT_S", 0.2)
    here.started[-1].send_signal(signal.SIGSTOP)
    monkeypatch.setattr(Attachments, "_await_closed", lambda *_: None)  # dd opens it afterwards
    here.host.held_by = ["77 (dd)"]
    try:
        with pytest.raises(TimedOut) as late:
            here.attachments.detach("r0")
    finally:
        here.started[-1].send_signal(signal.SIGCONT)
    assert "77 (dd)" in late.value.why


def test_record_of_a_dead_monitor_counts_for_nothing(here: Here) -> None:
    left_behind(here)
    assert here.attachments.find("r0") is None
    assert list(here.attachments.all()) == []
    assert here.attachments.attach("r0", WHERE, "attach").new


@pytest.mark.parametrize("phase", list(Phase))
def test_what_a_crash_left_is_cleared_by_detach(here: Here, phase: Phase) -> None:
    left_behind(here, phase, "" if phase is Phase.ATTACHING else DEVICE)
    here.attachments.detach("r0")
    assert not here.folder.path.exists()


def test_device_that_is_another_ones_by_now_is_left_alone(here: Here) -> None:
    left_behind(here)
    here.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]
    # The device of that name lacks the mark: another program has created it since.
    assert here.attachments.left_with(here.host.table[0]) is None
    here.attachments.clear_leftovers("r0")
    assert here.host.commands == []
    assert not here.folder.path.exists()


@pytest.mark.parametrize("works", [True, False])
def test_used_device_that_outlived_its_monitor_is_taken_only_by_force(
    here: Here, monkeypatch: pytest.MonkeyPatch, works: bool
) -> None:
    left_behind(here)
    driver = FakeDriver(here.host.diary)
    driver.name, driver.outlives_monitor = "fuse", works
    monkeypatch.setattr(attaching, "drivers_for", lambda *_: [driver])
    here.host.table = [Mount("/mnt", "ext4", DEVICE, "7:99")]
    assert here.attachments.left_with(here.host.table[0]) == Leftover("r0", works)
    if works:
        for command in (
            lambda: here.attachments.attach("r0", WHERE, "attach"),
            lambda: here.attachments.detach("r0"),
        ):
            with raises_code("DEVICE_IN_USE", Refused) as refused:
                command()
            assert "/mnt" in refused.value.what
        assert here.host.diary == []
        here.attachments.detach("r0", force=True)
    else:
        here.attachments.detach("r0")
    assert here.host.diary == ["cut off", "umount"]


def test_a_detach_waits_longer_for_udev_than_for_any_other_process(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attaching, "CLOSE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(attaching, "UDEV_TIMEOUT_S", 3600.0)
    here.attachments.attach("r0", WHERE, "attach")
    qemu = "77 (qemu-system-x86)"
    looks = [["78 ((udev-worker))", qemu]] * 3 + [[qemu]]
    monkeypatch.setattr(here.host, "holders", lambda _paths: looks.pop(0))
    with raises_code("DEVICE_IN_USE", Refused) as refused:
        here.attachments.detach("r0")
    assert not looks
    assert "udev" not in refused.value.why


def test_open_device_that_outlived_its_monitor_is_taken_only_by_force(
    here: Here, monkeypatch: pytest.MonkeyPatch
) -> None:
    left_behind(here)
    driver = FakeDriver(here.host.diary)
    driver.name, driver.outlives_monitor = "fuse", True
    monkeypatch.setattr(attaching, "drivers_for", lambda *_: [driver])
    monkeypatch.setattr(attaching, "CLOSE_TIMEOUT_S", 0.5)
    here.host.held_by = ["77 (dd)"]
    with raises_code("DEVICE_IN_USE", Refused) as refused:
        here.attachments.detach("r0")
    assert refused.value.code == "DEVICE_IN_USE" and "77 (dd)" in refused.value.why
    assert here.host.diary == []
    # udev has it open for a moment now and then.
    threading.Timer(0.1, here.host.held_by.clear).start()
    here.attachments.detach("r0")
    assert here.host.diary == ["cut off"]
    left_behind(here)
    here.host.held_by = ["77 (dd)"]
    here.attachments.detach("r0", force=True)
    assert here.host.diary == ["cut off", "cut off"]


def test_damaged_record_is_cleared_away(here: Here) -> None:
    here.folder.make()
    (here.folder.path / "record.json").write_text("{")
    here.attachments.clear_leftovers("r0")
    assert not here.folder.path.exists()


def test_nobody_but_root_is_allowed(here: Here) -> None:
    here.attachments.check_allowed()
    here.host.root = False
    with pytest.raises(PermissionRefused):
        here.attachments.check_allowed()


def test_two_commands_do_not_meet(here: Here) -> None:
    with contextlib.ExitStack() as stack:
        stack.enter_context(here.attachments.locked("r0"))
        with pytest.raises(Refused) as refused:
            stack.enter_context(here.attachments.locked("r0"))
    assert refused.value.code == "ATTACH_BUSY"


def test_device_of_an_unmounting_that_hangs_is_in_use_by_that(here: Here) -> None:
    here.attachments.attach("r0", WHERE, "attach")
    here.host.claimed = {DEVICE}
    here.attachments.folder("r0").note_unmount("/mnt", os.getpid())
    with pytest.raises(Refused) as refused:
        here.attachments.detach("r0")
    assert refused.value.code == "ATTACH_BUSY"
    assert "/mnt" in refused.value.what
    assert "replctl umount /mnt --force" in refused.value.next_step
    with here.attachments.locked("r0"), here.attachments.locked("r0", force=True):
        here.attachments.detach("r0", force=True)
    # Without a monitor the command cleans up, which requires the lock.
    with here.attachments.locked("r0"), pytest.raises(Refused):
        here.attachments.locked("r0", force=True).__enter__()
