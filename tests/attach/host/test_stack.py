"""Mapper and RAID devices on an attached device, in a made-up sysfs: not every kernel has them."""

import threading
from pathlib import Path

import pytest

from repl.attach.drivers.force_detach import force_detach
from repl.attach.host import bounded, stack
from repl.attach.host.mounts import Mount
from repl.attach.host.usage import usage_of
from tests.attach.fakes import DEVICE, FakeDriver, FakeHost


@pytest.fixture
def host(tmp_path, monkeypatch):
    """LUKS on partition 1 with a striped volume over it and partition 2; partition 3 is one half
    of a RAID 1 whose other half is a local disk."""
    monkeypatch.setattr(stack, "SYSFS", tmp_path)

    def add(name, minor, members=(), **attributes):
        for attribute, value in {"dev": f"999:{minor}", **attributes}.items():
            path = tmp_path / name / attribute.replace("_", "/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{value}\n")
        for member in members:
            (tmp_path / name / "slaves" / member).mkdir(parents=True)
            (tmp_path / member / "holders" / name).mkdir(parents=True)

    for number in (1, 2, 3):
        (tmp_path / "fake0" / f"fake0p{number}").mkdir(parents=True)
        add(f"fake0p{number}", number, partition=number)
    add("dm-0", 10, ["fake0p1"], dm_name="secret")
    add("dm-1", 11, ["dm-0", "fake0p2"], dm_name="vg-data")
    add("md0", 12, ["fake0p3", "sda1"])
    host = FakeHost()
    host.table = [
        Mount("/raid", "ext4", "/dev/md0", "999:12"),
        Mount("/data", "btrfs", "/dev/mapper/vg-data", "0:77"),
    ]
    return host


def test_stack_is_freed_from_the_top(host):
    assert usage_of(host, DEVICE).steps == (
        "umount /data",
        "dmsetup remove --deferred vg-data",
        "dmsetup remove --deferred secret",
    )


def test_cutting_off_spares_what_has_members_elsewhere(host):
    force_detach(FakeDriver(host.diary), host, Path(DEVICE))
    assert [mount.point for mount in host.table] == ["/raid"]
    assert [command[-1] for command in host.commands] == ["vg-data", "secret", "/data"]


def test_call_that_hangs_times_out_and_is_not_repeated(monkeypatch):
    monkeypatch.setattr(bounded, "TIMEOUT_S", 0.01)
    released, calls = threading.Event(), []

    def hang():
        calls.append(1)
        return released.wait(60)

    assert [bounded.bounded(hang, late="late", key="test") for _ in range(3)] == ["late"] * 3
    released.set()
    assert len(calls) <= 1
