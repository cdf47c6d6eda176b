"""Nodes on loopback that see a boot id of their own, so that a test can reboot their machines.

Needs root, for a mount namespace.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass, field

from tests.support.daemon import Node
from tests.support.pair import Pair

#: Shows another file in the place of the kernel's, to the daemon and its workers alone.
AS_BOOTED = 'mount --bind "$1" /proc/sys/kernel/random/boot_id && shift && exec "$@"'


@dataclass
class RebootingNode(Node):
    """A node whose daemon and workers read `boot_id` instead of the kernel's."""

    boot_id: str = field(default_factory=lambda: str(uuid.uuid4()))

    def repld_command(self) -> list[str]:
        shown = self.folder / "boot_id"
        shown.write_text(self.boot_id)
        enter = ["unshare", "--mount", "sh", "-c", AS_BOOTED, "sh", str(shown)]
        return [*enter, *super().repld_command()]

    def kill_machine(self) -> None:
        """Kill the node. Its next start is on a new boot, although its files lose nothing."""
        self.kill()
        self.boot_id = str(uuid.uuid4())


def give_own_boot_ids(pair: Pair) -> None:
    """Replace both nodes, which must not run yet, by `RebootingNode`s."""
    pair.alpha, pair.beta = (RebootingNode(**vars(node)) for node in pair.nodes)
