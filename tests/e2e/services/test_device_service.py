"""The service `device` gives the services after it the volume under a stable name."""

import os
import signal

import pytest

from repl.attach.registry import Folder
from tests.support.attached import attaching_pair, traces_of
from tests.support.daemon import wait_for
from tests.support.services import Scripted, configure, outcome, wait_services


@pytest.mark.slow
def test_device_follows_a_switch_unless_it_is_open_and_comes_back_when_it_is_lost():
    with attaching_pair() as pair:
        alpha, beta = pair.nodes
        here, there = (Folder(node.folder, "r0").link for node in pair.nodes)
        on_alpha, on_beta = (Scripted(node.folder) for node in pair.nodes)
        configure(alpha, "device", on_alpha.entry("a"))
        configure(beta, "device", on_beta.entry("a"))
        pair.start_in_sync(primary=alpha)
        wait_services(alpha, "running")
        with here.open("r+b", buffering=0) as device:
            device.write(b"cached")
            assert outcome(alpha, "switch", "r0") == "SWITCH_FAILED"
            assert on_alpha.take_calls() == ["start a", "stop a", "start a"]
        traces = traces_of(alpha)
        alpha.ctl_ok("switch", "r0")
        wait_for(lambda: not traces.left())
        assert not here.is_symlink()

        traces_of(beta).record.guardian.signal(signal.SIGKILL)
        wait_for(lambda: on_beta.calls() == ["start a", "stop a", "start a"])
        with there.open("r+b", buffering=0) as device:
            assert device.read(6) == b"cached"
            os.pwrite(device.fileno(), b"synced", 0)
            assert beta.stop() == 0
            assert not there.is_symlink()
        alpha.promote("r0", "--peer-dead", "beta")
        wait_services(alpha, "running")
        with here.open("rb", buffering=0) as device:
            assert device.read(6) == b"synced"
            alpha.ctl_ok("demote", "r0", "--drop-clients")
            assert wait_services(alpha, "stopped")["error"] is None
            assert not here.is_symlink()
