"""A secondary that lacks a driver or an interpreter says so before a failover depends on it."""

import os

import pytest

from tests.support.attached import attaching_pair, mount_point
from tests.support.daemon import MIB, wait_for
from tests.support.services import SCRIPT, Scripted, blockers, configure

pytestmark = pytest.mark.slow

#: In the daemon's own mount namespace, it hides /dev/fuse and the kernel's modules.
WITHOUT_DRIVERS = """
mount -t tmpfs none /dev && mknod -m 666 /dev/null c 1 3 && mknod -m 666 /dev/urandom c 1 9 || exit
for each in /sys/module /lib/modules; do [ ! -d $each ] || mount -t tmpfs none $each || exit; done
exec "$@"
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("kind", ["device", "mount"])
def test_a_secondary_without_any_driver_blocks_the_failover_of_its_services(kind):
    with attaching_pair(16 * MIB) as pair:
        alpha, beta = pair.nodes
        for node in pair.nodes:
            configure(node, "device" if kind == "device" else f"mount:{mount_point(node)}")
        command = ["unshare", "--mount", "sh", "-c", WITHOUT_DRIVERS, "sh", *beta.repld_command()]
        beta.repld_command = lambda: command
        pair.start_in_sync(primary=alpha)
        wait_for(lambda: ("beta", "SERVICE_UNAVAILABLE") in blockers(alpha))
        assert ("alpha", "SERVICE_UNAVAILABLE") not in blockers(alpha)
        assert alpha.volume()["health"]["level"] != "ok"


def test_a_secondary_without_a_scripts_interpreter_blocks_the_failover_and_a_switch(small_pair):
    alpha, beta = small_pair.nodes
    scripts = {node.name: Scripted(node.folder) for node in small_pair.nodes}
    for node in small_pair.nodes:
        configure(node, scripts[node.name].entry("a"))
    scripts["beta"].program.write_text(SCRIPT.replace("/bin/sh", "/bin/repl-test-missing"))
    small_pair.start_in_sync(primary=alpha)
    wait_for(lambda: ("beta", "SERVICE_UNAVAILABLE") in blockers(alpha))
    assert "SERVICE_UNAVAILABLE" in beta.ctl("--json", "switch", "r0").stdout
    assert "stop a" not in scripts["alpha"].calls()
