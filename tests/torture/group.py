"""A database on two volumes, for one round of the torture of a cluster. It needs root."""

from __future__ import annotations

import contextlib
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.support.daemon import wait_for
from tests.support.listing import ctl, listed, wait_healthy
from tests.support.nodes import ClusterNode, Nodes
from tests.torture import database

SHARE = 0.5
TABLE = "table"
LOG = "log"
DEADLINE_S = 240
#: The line of `[cluster]` that allows the service's program.
COMMANDS = f'commands = "{Path(sys.executable).parent}"'


@contextlib.contextmanager
def separate_mount_points(nodes: Nodes) -> Iterator[None]:
    """Let each daemon have its own mounts below the database's folder, and share all others.

    Call it within `own_mounts`, before the daemons start.
    """
    folder = nodes.folder / "database"
    folder.mkdir()
    with contextlib.ExitStack() as stack:
        subprocess.run(["mount", "--make-rshared", "/"], check=True)
        subprocess.run(["mount", "--bind", "--make-private", folder, folder], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", folder], check=True)
        for node in nodes:
            # It keeps the namespace through the daemon's restarts, and ends with its input.
            command = ["unshare", "--mount", "--propagation=unchanged", "sh", "-c", "echo; cat"]
            keeper = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(keeper).stdout.readline()
            node.mounts_of_pid = keeper.pid
        yield


def order(nodes: Nodes, dice: random.Random) -> tuple[ClusterNode, float, tuple[str, ...]]:
    """Draw a request on one of the two volumes. Some of them must be refused."""
    name = dice.choice([TABLE, LOG])
    node = dice.choice(listed(nodes.all[0], name)["nodes"])
    requests = [
        *[("switch", name)] * 3,
        ("move", name, f"--from={node}", "--timeout=8"),
        ("node", "drain", node, "--timeout=8"),
        ("delete", LOG, "--confirm", LOG, "--timeout=8"),
        ("rename", LOG, "stolen", "--timeout=8"),
    ]
    return dice.choice(nodes.all), dice.uniform(0, 3), dice.choice(requests)


@contextlib.contextmanager
def running_database(nodes: Nodes, dice: random.Random) -> Iterator[None]:
    """Commit rows during the block. Afterwards that must go on unasked, with every earlier row."""
    alpha = nodes.all[0]
    folder = nodes.folder / "database"
    (folder / "committed").write_text("")
    program = f"{sys.executable} -I -S {database.__file__} {folder}"
    services = [
        f"start+=mount:{folder / TABLE}",
        f'start+={{ service = "mount:{folder / LOG}", volume = "{LOG}" }}',
        f'start+={{ service = "command:{program}", monitor = true }}',
    ]
    try:
        for name, settings in ((LOG, []), (TABLE, services)):
            placed = [each.name for each in dice.sample(nodes.all, dice.choice([2, 2, 3]))]
            where = (f"replicas={len(placed)}", f"--nodes={','.join(placed)}")
            ctl(alpha, "create", name, "16MiB", "--mkfs=ext4", *where, *settings)
        _await_commits(folder)
        yield
        _await_commits(folder)
        # This start reads what the volumes have, and not what a page cache has.
        wait_for(lambda: ctl(alpha, "services", "start", TABLE), DEADLINE_S)
        wait_healthy(alpha, TABLE)
        wait_for(lambda: ctl(alpha, "switch", TABLE), DEADLINE_S)
        _await_commits(folder)
        for name in (TABLE, LOG):
            words = ("delete", name, "--purge", "--confirm", name)
            wait_for(lambda words=words: ctl(alpha, *words), DEADLINE_S)
    except BaseException:
        _abandon(nodes, folder)
        raise


def _await_commits(folder: Path) -> None:
    before = database.committed(folder)
    broken = folder / "broken"

    def has_gone_on() -> bool:
        return broken.exists() or database.committed(folder) > before + 5

    wait_for(has_gone_on, DEADLINE_S, "the database commits")
    assert not broken.exists(), broken.read_text()


def _abandon(nodes: Nodes, folder: Path) -> None:
    """Leave no process, device or immutable directory behind after a failure."""
    for node in nodes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            node.ctl("services", "stop", TABLE)
        database.act(folder, node.name, "stop")
        for name in (LOG, TABLE):
            node.ctl("detach", name, "--force")
    subprocess.run(["chattr", "-i", folder / TABLE, folder / LOG], check=False)
