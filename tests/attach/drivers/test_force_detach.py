"""What a force-detach tells the operator."""

from pathlib import Path

from repl.attach.drivers.force_detach import force_detach
from tests.attach.fakes import DEVICE, FakeDriver, FakeHost


def test_processes_that_keep_the_device_are_listed_in_the_log(caplog):
    host = FakeHost()
    host.held_by = ["7 (dd)", "8 (cat)"]
    force_detach(FakeDriver(host.diary), host, Path(DEVICE))
    assert "7 (dd), 8 (cat)" in caplog.text
