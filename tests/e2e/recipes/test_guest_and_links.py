"""A guest that libvirt's hook has started depends only on the nodes that it needs."""

import pytest

from tests.e2e.holder.scene import DEADLINE_S
from tests.e2e.recipes import test_hook_with_qemu
from tests.e2e.recipes.test_hook_with_qemu import RELEASE, await_migration, start, stored_byte
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
hosts = test_hook_with_qemu.hosts


def test_a_guest_on_the_former_secondary_writes_while_the_servers_are_apart(hosts):
    guest = start(hosts, "beta")
    wait_for(lambda: hosts.status("vm")["node"] == "beta", DEADLINE_S, "the primary follows")
    hosts.site.wait_ready()
    alpha = hosts.site.machines["alpha"]
    beta = hosts.site.machines["beta"]
    alpha.drop_arriving([f"iifname eth0 ip saddr {beta.address}"])
    beta.drop_arriving([f"iifname eth0 ip saddr {alpha.address}"])
    guest.write(0, 7)
    assert stored_byte(hosts, 0) == 7


def test_a_source_that_is_released_amid_a_switch_loses_its_hold_later(hosts):
    source = start(hosts, "alpha")
    await_migration(hosts, "beta")
    source.end()
    hosts.output("alpha", "replctl failover pause vm && replctl demote vm")
    assert "[ATTACH_FROZEN]" in hosts.refusal("alpha", RELEASE)
    hosts.output("alpha", "replctl promote vm")
    wait_for(lambda: hosts.holders("vm") == ["beta"], DEADLINE_S, "one holder is left")
    assert hosts.devices("alpha") == []
