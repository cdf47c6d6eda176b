"""Commands of several requests beside a real node of release 0.5, which ignores their header."""

import pytest

from repl.cli.main import main
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB
from tests.support.listing import wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes():
    with Nodes.make(3) as found:
        found["beta"].root = released_tree(RELEASE_0_5)
        found.start()
        wait_all_up(found.all)
        yield found


@pytest.mark.parametrize("asked", ["alpha", "beta", "gamma"])
@pytest.mark.parametrize("places", ["alpha,beta", "beta,alpha"])
def test_the_data_lasts_through_the_commands_that_name_their_volume(nodes, asked, places):
    name = f"{asked}-{places[0]}"

    def run(*words):
        assert main(["--socket", str(nodes[asked].control), *words]) == 0

    def primary_of(volume):
        return nodes[wait_healthy(nodes["alpha"], volume)["primary"]]

    run("create", name, "4MiB", f"--nodes={places}")
    data = steps.write(primary_of(name), (0, MIB), volume=name)
    run("snapshot", "create", name, "good")
    steps.write(primary_of(name), (0, MIB), volume=name)
    run("snapshot", "rollback", name, "good", f"--confirm={name}")
    run("clone", name, f"{name}-copy")
    run("volume", "grow", name, "8MiB")
    run("delete", name, "--purge", f"--confirm={name}")
    wait_healthy(nodes["alpha"], f"{name}-copy")
    run("rename", f"{name}-copy", name)
    run("delete", name, f"--confirm={name}")
    run("undelete", name)
    assert steps.read(primary_of(name), name) == data
