"""`replctl get` on real daemons, for a volume of the catalogue and for one of the files."""

import shlex
from dataclasses import replace

import pytest

from tests.e2e.cluster.test_commands import start
from tests.support.daemon import wait_for
from tests.support.listing import ctl, listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def setting(node, volume, key):
    [found] = ctl(node, "get", volume, key)["settings"]
    return found


def test_set_takes_what_get_prints_on_a_node_without_a_replica():
    with Nodes.make(3, cluster=('commands = "/usr/bin"',)) as nodes:
        alpha, _beta, gamma = start(nodes)
        program = ["/usr/bin/true", "hunter2"]
        changes = [f"snapshot_before={program}", "snapshots.daily=3"]
        ctl(alpha, "create", "db", "4MiB", "--nodes=alpha,beta", *changes)
        printed = gamma.ctl_ok("get", "db", "--bare")
        assert "hunter2" not in printed + gamma.ctl_ok("get", "db", "--json")

        ctl(gamma, "set", "db", *shlex.split(printed))
        assert gamma.ctl_ok("get", "db", "--bare") == printed
        assert listed(alpha, "db")["settings"]["snapshot_before"] == program
        assert not [each for each in ctl(alpha, "get", "db")["settings"] if each["pending_on"]]


def test_a_key_of_the_catalogue_waits_on_each_node_until_its_restart():
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        ctl(alpha, "create", "db", "4MiB")
        ctl(alpha, "set", "db", "spin=false")
        assert setting(alpha, "db", "spin")["pending_on"] == ["alpha", "beta"]
        ctl(beta, "volume", "stop", "db")
        ctl(beta, "volume", "start", "db")
        wait_for(lambda: setting(alpha, "db", "spin")["pending_on"] == ["alpha"])


def test_a_key_of_the_files_shows_its_new_value_and_waits_after_a_reload(pair):
    alpha = pair.alpha
    alpha.start()
    alpha.wait_open()
    assert not setting(alpha, "r0", "spin")["is_set"]
    alpha.volumes = (replace(alpha.volumes[0], options=("spin = false",)),)
    alpha.write_config()
    ctl(alpha, "config", "reload")
    found = setting(alpha, "r0", "spin")
    assert (found["value"], found["default"], found["pending_on"]) == (False, "true", ["alpha"])
    assert str(alpha.config_path) in alpha.ctl("get", "r0").stderr
