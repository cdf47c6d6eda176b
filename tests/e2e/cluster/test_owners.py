"""A volume keeps its owner's label through the wastebasket, a backup, and a node of release 0.4."""

import pytest

from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_restore_what_ran import run_advice
from tests.support.daemon import wait_for
from tests.support.listing import ctl, listed, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
LABEL = "proxmox/repl/vm-100-disk-0"


def create_labelled(node, name):
    ctl(node, "create", name, "4MiB")
    ctl(node, "set", name, "--owner", LABEL)


def test_an_undeleted_volume_gets_its_label_back_unless_another_has_it():
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        for name in ("first", "second"):
            create_labelled(alpha, name)
            ctl(alpha, "delete", name, f"--confirm={name}")
        wait_for(lambda: LABEL in beta.ctl_ok("list", "--deleted"))
        assert ctl(beta, "undelete", "first")["entry"]["owner"] == LABEL
        assert ctl(beta, "undelete", "second")["entry"]["owner"] == ""


def test_a_blank_cluster_gets_the_labels_from_the_backups(tmp_path):
    store = str(tmp_path / "store")
    with Nodes.make(2) as nodes:
        alpha, _beta = start(nodes)
        create_labelled(alpha, "disk")
        ctl(alpha, "backup", "init", store, "--no-key")
        ctl(alpha, "backup", "create", "disk", store)
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        ctl(alpha, "backup", "restore", "--all", store)
        assert listed(beta, "disk")["owner"] == LABEL


def test_a_label_that_two_last_backups_carry_is_left_to_the_operator(tmp_path):
    store = str(tmp_path / "store")
    with Nodes.make(2) as nodes:
        alpha, _beta = start(nodes)
        ctl(alpha, "backup", "init", store, "--no-key")
        for name in ("former", "present"):
            create_labelled(alpha, name)
            ctl(alpha, "backup", "create", name, store)
            ctl(alpha, "set", name, "--owner=")
    with Nodes.make(2) as nodes:
        alpha, _beta = start(nodes)
        _former, present = ctl(alpha, "backup", "restore", "--all", store, exit_status=5)["volumes"]
        assert [each["owner"] for each in listed(alpha).values()] == ["", ""]
        run_advice(alpha, present["problems"][0]["next"])
        assert listed(alpha, "present")["owner"] == LABEL


def test_a_label_outlasts_a_change_by_a_node_of_release_0_4():
    with Nodes.make(2) as nodes:
        nodes["beta"].root = released_tree(RELEASE_0_4)
        alpha, beta = start(nodes)
        create_labelled(alpha, "disk")
        ctl(beta, "set", "disk", "snapshots.daily=3")
        assert wait_listed(alpha, "disk", lambda each: each["settings"])["owner"] == LABEL
