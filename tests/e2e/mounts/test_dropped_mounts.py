"""A command that takes a volume from its local mount or device names it, or syncs it first."""

import json
import os
import re

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS
from repl.messages.errors import Refused
from tests.support.attached import (
    BY_FUSE,
    attaching_pair,
    mount_point,
    refusal,
    shell,
    traces_of,
)
from tests.support.daemon import wait_for
from tests.support.failing_disk import FailingDisk

slow = pytest.mark.slow
UNSYNCED = b"written, and never synced".ljust(4096, b".")


def mounted_with_unsynced_file(pair):
    pair.start_in_sync()
    here = mount_point(pair.alpha)
    pair.alpha.ctl_ok("mount", "r0", str(here), "--promote", "--mkfs", "ext4", *BY_FUSE)
    (here / "file").write_bytes(UNSYNCED)
    return here


def file_on_beta(pair):
    there = mount_point(pair.beta)
    pair.beta.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    pair.beta.ctl_ok("mount", "r0", str(there), "--promote", *BY_FUSE)
    return (there / "file").read_bytes()


def drop(node, verb):
    return Client(str(node.control)).run(COMMANDS[verb](drop_clients=True), "r0")


@pytest.mark.parametrize("verb", ["stop", pytest.param("demote", marks=slow)])
def test_mount_is_named_by_the_refusal_and_synced_before_it_is_dropped(verb):
    with attaching_pair() as pair:
        here = mounted_with_unsynced_file(pair)
        with pytest.raises(Refused) as refused:
            Client(str(pair.alpha.control)).run(COMMANDS[verb](), "r0")
        reply = drop(pair.alpha, verb)
        assert file_on_beta(pair) == UNSYNCED
        assert reply["warnings"] == []
        assert refused.value.code == "DEMOTE_CLIENTS" and str(here) in refused.value.why
        assert refused.value.next_step.startswith(f"replctl umount {here}")


@slow
def test_first_advice_of_a_refused_stop_keeps_the_file_and_stops_the_volume():
    with attaching_pair() as pair:
        mounted_with_unsynced_file(pair)
        advice = refusal(pair.alpha, "volume", "stop", "r0")["next"]
        shell(pair.alpha, re.split(" {3}", advice)[0])
        assert pair.alpha.volume()["problem"]["code"] == "VOLUME_STOPPED"
        assert file_on_beta(pair) == UNSYNCED


@slow
def test_mount_is_synced_before_the_daemon_stops():
    with attaching_pair() as pair:
        mounted_with_unsynced_file(pair)
        assert pair.alpha.stop() == 0
        assert file_on_beta(pair) == UNSYNCED


@slow
def test_device_without_a_mount_is_named_and_synced():
    with attaching_pair() as pair:
        alpha = pair.alpha
        pair.start_in_sync(primary=alpha)
        alpha.ctl_ok("attach", "r0", *BY_FUSE)
        device = traces_of(alpha).record.device
        with open(device, "r+b", buffering=0) as opened:
            os.pwrite(opened.fileno(), UNSYNCED, 0)
            error = refusal(alpha, "volume", "stop", "r0")
            assert device in error["why"] and error["next"].startswith("replctl detach r0")
            assert drop(alpha, "stop")["warnings"] == []
            with pair.beta.backing().open("rb") as backing:
                assert backing.read(len(UNSYNCED)) == UNSYNCED


@slow
def test_frozen_mount_prevents_a_removal_and_a_stop_says_that_it_was_not_synced():
    with attaching_pair() as pair:
        alpha = pair.alpha
        here = mounted_with_unsynced_file(pair)
        drop(alpha, "demote")
        error = refusal(alpha, "volume", "remove", "r0", "--confirm", "r0")
        assert error["code"] == "VOLUME_IN_USE" and str(here) in error["why"]
        alpha.volumes = ()
        alpha.write_config()
        error = refusal(alpha, "config", "reload")
        assert error["code"] == "VOLUME_IN_USE" and str(here) in error["why"]

        (warning,) = json.loads(alpha.ctl_ok("--json", "volume", "stop", "r0"))["warnings"]
        assert str(here) in warning
        wait_for(lambda: "DEVICE_NOT_SYNCED" in alpha.ctl_ok("events", "r0"))


@slow
def test_stop_ends_and_warns_although_the_disk_under_the_mount_hangs():
    with attaching_pair() as pair:
        alpha = pair.alpha
        disk = pair.mounts.enter_context(FailingDisk.make(pair.folder / "disk"))
        alpha.disk_folder = disk.mount
        alpha.write_config()
        here = mounted_with_unsynced_file(pair)
        disk.hold("sync")
        try:
            done = alpha.ctl("volume", "stop", "r0", "--drop-clients", deadline_s=110)
        finally:
            disk.release()
        assert done.returncode == 0 and str(here) in done.stderr
        assert "DEVICE_NOT_SYNCED" in alpha.ctl_ok("events", "r0")
