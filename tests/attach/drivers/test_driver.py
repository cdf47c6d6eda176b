"""The choice of a driver, missing prerequisites, and running programs on the host."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from repl.attach.attachments import drivers_for
from repl.attach.drivers.driver import NAMES, choose
from repl.attach.host.host import Host, RunResult
from repl.attach.registry import Folder
from repl.messages.errors import Refused
from tests.attach.fakes import Diary, FakeDriver


class LackingDriver(FakeDriver):
    def why_unavailable(self) -> str:
        return "the kernel has no nbd module"


def test_first_available_driver_is_chosen() -> None:
    best, second = FakeDriver(Diary()), FakeDriver(Diary())
    assert choose([LackingDriver(Diary()), best, second]) is best


def test_requested_driver_is_used_or_none() -> None:
    best, second = FakeDriver(Diary()), FakeDriver(Diary())
    second.name = "second"
    assert choose([best, second], "second") is second
    with pytest.raises(Refused) as refused:
        choose([LackingDriver(Diary()), second], "fake")
    assert refused.value.why == f"fake: {LackingDriver(Diary()).why_unavailable()}"
    assert "--way" in refused.value.next_step


def test_every_driver_has_the_name_that_selects_it(tmp_path: Path) -> None:
    assert tuple(driver.name for driver in drivers_for(Folder(tmp_path, "r0"))) == NAMES


def test_machine_without_a_driver_is_told_what_it_lacks() -> None:
    with pytest.raises(Refused) as refused:
        choose([LackingDriver(Diary())])
    assert refused.value.code == "ATTACH_IMPOSSIBLE"
    assert refused.value.why == f"fake: {LackingDriver(Diary()).why_unavailable()}"


def test_nbdfuse_selects_fuse(tmp_path: Path) -> None:
    assert choose(drivers_for(Folder(tmp_path, "r0")), "nbdfuse").name == "fuse"


# The host.


def test_program_that_is_missing_is_named_with_its_package() -> None:
    with pytest.raises(Refused) as refused:
        Host().run("mkfs.xfs.is.not.there")
    assert refused.value.code == "TOOL_MISSING"
    assert not Host().has("mkfs.xfs.is.not.there") and Host().has("sh")


def test_program_is_run_without_a_terminal_and_with_its_message() -> None:
    ran = Host().run("sh", "-c", "echo out; echo err >&2; echo; cat; exit 3")
    assert (ran.status, ran.last_line) == (3, "err")
    assert RunResult(7, "").last_line == RunResult(7, "").refusal
    assert RunResult(7, "").refusal.endswith(" 7")
    assert RunResult(1, "Usage: mkfs\n  device\n").refusal == "device"


def test_program_that_takes_too_long_is_killed() -> None:
    ran = Host().run("sh", "-c", "echo begun; sleep 60", timeout_s=0.5)
    assert ran.status == -signal.SIGKILL and "begun" in ran.output and "0.5 s" in ran.last_line


def test_holders_of_a_folder_are_named(tmp_path: Path) -> None:
    with subprocess.Popen(["sleep", "60"], cwd=tmp_path) as process:
        try:
            assert Host().holders([str(tmp_path)]) == [f"{process.pid} (sleep)"]
            assert Host().holders([f"{tmp_path}x", "/nowhere"]) == []
        finally:
            process.kill()
    with (tmp_path / "file").open("w"):
        # This process itself does not count: it knows what it holds.
        assert Host().holders([str(tmp_path)]) == []


def test_mount_namespaces_that_copied_a_mount_are_named(tmp_path: Path) -> None:
    assert Host().holders_elsewhere("/dev/nowhere") == []
    script = 'mount -t tmpfs "$1" "$2" && echo ready && exec sleep 60'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", "repl-copy", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stdout.readline() == "ready\n"
        try:
            (holder,) = Host().holders_elsewhere("repl-copy")
            assert holder.startswith(f"{process.pid} (")
        finally:
            process.kill()
