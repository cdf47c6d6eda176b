"""What happens to the volumes of pods over time: they rest, and their primaries come back."""

import os

import pytest

from repl.api.status import is_in_sync
from tests.e2e.csi.test_node import cluster
from tests.e2e.failover.test_rest import resting_on
from tests.e2e.holder.scene import DEADLINE_S, DeviceWriter
from tests.e2e.holder.test_freezing import has_file, image_of
from tests.support.csi import BLOCK, EXT4, Use
from tests.support.daemon import wait_for
from tests.support.listing import ctl, wait_healthy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_the_primary_returns_to_its_pod_unless_an_operator_says_otherwise():
    with cluster("alpha") as (nodes, driver):
        alpha, beta, _gamma = nodes
        staying = ("chosen", "preferring", "paused")
        for name in (*staying, "r0"):
            ctl(alpha, "create", name, "4MiB", "--nodes", "alpha,beta")
            ctl(alpha, "switch", name, "--to", "alpha")
            use = Use(alpha, driver, BLOCK, name)
            driver.until_done("ControllerPublishVolume", **use.node, **use.how)
        ctl(alpha, "set", "preferring", "prefer=beta")
        ctl(alpha, "switch", "chosen", "--to", "beta")
        with DeviceWriter(str(use.begin().target), 1) as writer:
            alpha.kill()
            for name in (*staying, "r0"):
                beta.wait_primary(name)
            ctl(beta, "failover", "pause", "paused")
            ctl(beta, "failover", "pause", "r0")
            alpha.start()
            wait_for(lambda: all(map(is_in_sync, beta.status()["volumes"])), DEADLINE_S)
            wait_healthy(beta, "chosen")
            ctl(beta, "failover", "resume", "r0")  # so the others would return before it
            wait_for(lambda: alpha.volume()["serving"], DEADLINE_S + 30, "the primary returns")
            writer.wait_acknowledged()
            assert all(beta.volume(name)["serving"] for name in staying)

            ctl(beta, "failover", "resume", "paused")
            ctl(alpha, "node", "drain", "alpha")
            assert beta.volume()["serving"]
            ctl(alpha, "node", "resume", "alpha")
            wait_for(lambda: alpha.volume()["serving"], DEADLINE_S + 60, "it returns again")
            wait_for(lambda: alpha.volume("paused")["serving"], DEADLINE_S + 60, "that one too")
            assert [beta.volume(name)["serving"] for name in staying] == [True, True, False]
            writer.wait_acknowledged()
        writer.ledger.judge_file(use.target)
        use.end()


def test_a_mounted_volume_rests_and_wakes_for_a_snapshot_a_backup_and_a_failover():
    with cluster("gamma") as (nodes, driver):
        alpha, beta, gamma = nodes
        # The first by name stays awake, as the sentinel.
        for name, *options in (("a",), ("r0", "--mkfs=ext4")):
            ctl(alpha, "create", name, "16MiB", "--nodes", "alpha,beta", *options)
            ctl(alpha, "switch", name, "--to", "alpha")
        store, image = str(gamma.folder / "store"), gamma.folder / "restored"
        ctl(beta, "backup", "init", store, "--no-key")
        use = Use(gamma, driver, EXT4).begin()

        def write_at_rest(name):
            resting_on(beta, 1, among=["r0"])
            (use.target / name).write_text(name)

        write_at_rest("taken")
        driver.CreateSnapshot(source_volume_id="r0", name="one")
        assert has_file(image_of(beta, "r0@one"), "taken")
        write_at_rest("saved")
        made = ctl(beta, "backup", "create", "r0", store)
        ctl(beta, "backup", "restore", store, made["id"], str(image))
        assert has_file(image, "saved")

        write_at_rest("synced")
        assert alpha.volume()["serving"] and not beta.events("CLAIM_GRANTED")
        alpha.freeze()
        try:
            with (use.target / "synced").open() as file:
                os.fsync(file.fileno())
        finally:
            alpha.thaw()
        use.end()
        assert (use.begin().target / "synced").read_text() == "synced"
        use.end()
