"""What a force-detach unmounts, and what it tells the operator."""

from pathlib import Path

import pytest

from repl.attach.drivers.force_detach import force_detach
from repl.attach.host.mounts import Mount
from tests.attach.fakes import DEVICE, FakeDriver, FakeHost


def test_processes_that_keep_the_device_are_listed_in_the_log(caplog):
    host = FakeHost()
    host.held_by = ["7 (dd)", "8 (cat)"]
    force_detach(FakeDriver(host.diary), host, Path(DEVICE))
    assert "7 (dd), 8 (cat)" in caplog.text


@pytest.mark.parametrize(("kind", "stays"), [("ext4", True), ("btrfs", False)])
def test_a_guests_filesystem_stays_mounted_only_if_it_can_be_shut_down(kind, stays):
    host = FakeHost()
    host.table = [Mount("/srv/guest", kind, DEVICE, "7:99")]
    force_detach(FakeDriver(host.diary), host, Path(DEVICE), keeps_mounts=True)
    assert bool(host.table) is stays
