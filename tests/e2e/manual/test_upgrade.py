"""Three machines that an earlier release has set up follow the manual's upgrade steps.

| Volume | Replicas | Use |
|---|---|---|
| `r0` | alpha, beta | Gamma is its holder. It has ext4 mounted, and appends to a file there |
| `db` | beta, gamma; with 0.5 all | An NBD client writes to it, and a schedule backs it up |
| `gone` | alpha, gamma | The earlier release deletes it |
"""

import contextlib
import os
import threading
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

import repl
from repl.api.cluster_commands import ClusterList
from tests.e2e.readme_blocks import steps_in
from tests.e2e.site import blank_site
from tests.e2e.snapshots import steps
from tests.support.cluster import install_programs
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient, judge_over_nbd
from tests.support.listing import DEADLINE_S
from tests.support.released import RELEASE_0_4, RELEASE_0_5, released_tree

CHANGELOG = "CHANGELOG.md"
UPGRADING = "docs/operations/upgrading.md"
NAMES = ("alpha", "beta", "gamma")
VOLUMES = ("r0", "db")
#: Each machine has its own /srv, and so its own release.
CODE = "/srv/code"
INSTALL_PACKAGE = "apt install ./repl_*.deb"
BLOCK_BYTES = 4096
DB_BYTES = 32 * MIB


def unpacking(tree):
    """Return a script that replaces a machine's code under its running processes."""
    return f"""mkdir -p {CODE} {CODE}.new
        cp -aL {tree}/repl {tree}/nbdserver {CODE}.new
        mv {CODE} {CODE}.old
        mv {CODE}.new {CODE}
        rm -r {CODE}.old"""


#: Stands in for apt, and does what the package and its postinst do.
PACKAGE = f"""{unpacking(ROOT)}
    cp {ROOT}/deploy/systemd/repl-voter.service /etc/systemd/system
    systemctl restart repld"""


@dataclass(frozen=True)
class Exports:
    """A machine's NBD socket, in the form that `steps.read` takes."""

    root: Path

    def uri(self, export):
        return f"nbd+unix:///{export}?socket={self.root}/run/repl/nbd.sock"


class Cluster:
    """The three machines. Every command runs the `replctl` that its machine has installed."""

    def __init__(self, site):
        self.site = site
        self.run = site.run

    def root(self, node):
        """Return the machine's root directory, with its mounts, as the test sees it."""
        return Path(f"/proc/{self.site.machines[node].pid}/root")

    def exports(self, node):
        return Exports(self.root(node))

    def listed(self, kind):
        return {each["name"]: each for each in self.site.client("alpha").run(ClusterList())[kind]}

    def primary(self, volume):
        def serving():
            primary = self.listed("volumes")[volume]["primary"]
            return primary and self.site.client(primary).volume(volume)["serving"] and primary

        return wait_for(serving, DEADLINE_S, f"a node serves {volume}")

    def backing(self, node, volume):
        return self.root(node) / self.listed("volumes")[volume]["backings"][node].lstrip("/")

    def wait_ok(self):
        self.run(
            "alpha",
            """for attempt in $(seq 60); do replctl list --check && exit; sleep 1; done
            replctl list
            exit 1""",
        )

    def follow(self, heading, node):
        """Type the commands of one upgrade step on a node. The changelog shows them for alpha."""
        (step,) = steps_in(CHANGELOG, heading)
        self.type(node, step.text.replace("alpha", node))

    def type(self, node, commands):
        script = commands.replace(INSTALL_PACKAGE, PACKAGE)
        assert "apt " not in script
        self.run(node, script)


class Appender:
    """Appends numbered blocks to a file, and syncs each. No later write can hide a lost one."""

    def __init__(self, path):
        self.path = path
        self.acknowledged = 0
        self._error = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._append, daemon=True)

    @staticmethod
    def block(number):
        return f"block {number}".encode().ljust(BLOCK_BYTES)

    def _append(self):
        try:
            with self.path.open("wb", buffering=0) as file:
                while not self._stop.wait(0.1):
                    file.write(self.block(self.acknowledged))
                    os.fsync(file.fileno())
                    self.acknowledged += 1
        except OSError as error:
            self._error = error

    def wait_further_writes(self):
        goal = self.acknowledged + 3
        wait_for(lambda: self._error or self.acknowledged >= goal, DEADLINE_S, "further writes")
        assert self._error is None

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_failure):
        self._stop.set()
        self._thread.join(10)


class Workload:
    """The use of `r0` and `db`, and what their snapshots and backups must contain."""

    def __init__(self, cluster, appender):
        self.cluster = cluster
        self.appender = appender
        self.ledger = Ledger(DB_BYTES // BLOCK_BYTES, seed=5)
        #: The content of each snapshot, by its volume and its name.
        self.snapshots = {}
        #: The content of each scheduled backup that was cut between two stages, by its id.
        self.backups = {}

    @contextlib.contextmanager
    def stage(self, name):
        """Write during a stage, check those writes, and keep snapshots and a backup of them."""
        uris = [self.cluster.exports(node).uri("db") for node in NAMES]
        options = {"depth": 2, "run_blocks": 1, "flush_every": 8, "reconnect": True}
        with RestingClient(self.ledger, uris, seed=len(self.backups), **options) as client:
            client.wait_acknowledged(20)
            yield
            client.wait_acknowledged(20)
            self.appender.wait_further_writes()
            for volume in VOLUMES:
                self._take_snapshot(volume, name)
        assert not client.error_replies
        stopped_at_s = time.time()
        exports = self.cluster.exports(self.cluster.primary("db"))
        judge_over_nbd(self.ledger, exports.uri("db"))
        self.backups[self._next_backup(stopped_at_s)] = steps.read(exports, "db")

    def _take_snapshot(self, volume, name):
        primary = self.cluster.primary(volume)
        self.cluster.run(primary, f"replctl snapshot create {volume} {name}")
        self.snapshots[volume, name] = steps.read(self.cluster.exports(primary), f"{volume}@{name}")

    def _next_backup(self, after_s):
        """Wait until the schedule has published a backup of a later moment. Return its id."""

        def published():
            status = self.cluster.site.client(self.cluster.primary("db")).volume("db")
            backup = status["backup"]
            assert (backup["last_made_at_s"] or 0) > after_s, backup
            return backup["last_id"]

        return wait_for(published, DEADLINE_S, "a scheduled backup")


def set_up(cluster, release, db_options):
    folder = cluster.site.folder
    install_programs(folder / "venv", root=CODE)
    for node in NAMES:
        cluster.run(node, unpacking(released_tree(release)))
    cluster.run(
        "alpha",
        f"""replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 gamma=10.0.0.3
        replctl cluster add gamma --dir c
        replctl cluster join c/alpha.tgz
        ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
        ssh 10.0.0.3 replctl cluster join - <c/gamma.tgz
        replctl backup init {folder}/store --key-file {folder}/key""",
    )
    store = f'[stores.nas]\nurl = "{folder}/store"\nkey_file = "{folder}/key"\n'
    for node in NAMES:
        cluster.site.machines[node].write_file("/etc/repl/conf.d/stores.toml", store)
        cluster.run(node, "replctl config reload")
    cluster.run(
        "alpha",
        f"""replctl create r0 32MiB --nodes alpha,beta snapshot_size=256MiB
        replctl create db {DB_BYTES} {db_options} snapshot_size=256MiB
        replctl set db backup.store=nas backup.every=10s
        replctl create gone 4MiB --nodes alpha,gamma""",
    )
    cluster.run("gamma", "mkdir /srv/data; replctl mount r0 /srv/data --mkfs ext4")


def delete_volume_with_data(cluster):
    """Return the data that `gone` had."""
    exports = cluster.exports(cluster.primary("gone"))
    content = steps.write(exports, (0, 3 * MIB), volume="gone")
    cluster.run("alpha", "replctl delete gone --confirm gone")
    return content


def upgrade_by_changelog(cluster, node):
    cluster.follow("1. Upgrade each node", node)


def upgrade_by_guide(cluster, node):
    """Follow the guide's page. Its commands wait for `r0`, which here is `db`, on every node."""
    (step,) = steps_in(UPGRADING, "Upgrade a node")
    cluster.wait_ok()
    cluster.run(node, f"replctl node drain {node}")
    cluster.type(node, step.text.replace("r0", "db"))
    cluster.run(node, f"replctl node resume {node}")
    cluster.wait_ok()


def upgrade_in_turn(workload, upgrade_node, old_version):
    cluster, upgraded = workload.cluster, []
    with workload.stage("before"):
        assert_upgraded_are(cluster, upgraded, old_version)
    for node in NAMES:
        with workload.stage(f"after-{node}"):
            if cluster.primary("db") == node:
                cluster.run(node, "replctl switch db --drop-clients")
            upgrade_node(cluster, node)
            upgraded.append(node)
            assert_upgraded_are(cluster, upgraded, old_version)


def assert_upgraded_are(cluster, upgraded, old_version):
    expected = {node: repl.__version__ if node in upgraded else old_version for node in NAMES}
    assert {node: each["version"] for node, each in cluster.listed("nodes").items()} == expected


def assert_snapshots_are_unchanged(cluster, snapshots):
    """Read each snapshot on all three nodes. A new replica gets them after its data."""
    assert len(set(snapshots.values())) == len(snapshots)
    for (volume, name), content in snapshots.items():
        for node in NAMES:
            is_equal = steps.read(cluster.exports(node), f"{volume}@{name}") == content
            assert is_equal, f"{volume}@{name} differs on {node}"


def assert_backups_restore(cluster, backups):
    image = cluster.site.folder / "restored.img"
    for backup_id, content in backups.items():
        cluster.run("alpha", f"replctl backup restore nas {backup_id} {image}")
        is_equal = image.read_bytes() == content
        assert is_equal, f"the backup {backup_id} differs"
        image.unlink()


def assert_mount_has_kept_every_write(cluster, appender):
    """The hold must be the first one. A new mount then reads the file from the volume."""
    status = cluster.site.client(cluster.primary("r0")).volume("r0")
    assert status["holder"] == {"node": "gamma", "number": 1}
    cluster.run("gamma", "replctl umount /srv/data; replctl mount r0 /srv/data")
    written = b"".join(map(appender.block, range(appender.acknowledged)))
    is_whole = appender.path.read_bytes() == written
    assert is_whole
    cluster.run("gamma", "replctl umount /srv/data")
    cluster.run("gamma", f"e2fsck -fn {cluster.listed('volumes')['r0']['backings']['gamma']}")


def assert_three_replicas_are_equal(cluster, volume):
    cluster.run("alpha", f"replctl verify {volume}")
    contents = {cluster.backing(node, volume).read_bytes() for node in NAMES}
    assert len(contents) == 1, f"the backings of {volume} differ"


def assert_undeletes(cluster, content):
    cluster.run("beta", "replctl undelete gone")
    is_equal = steps.read(cluster.exports(cluster.primary("gone")), "gone") == content
    assert is_equal


def assert_nothing_is_lost(workload, deleted_content):
    """Check all that was written. Both volumes must have three replicas by now."""
    cluster = workload.cluster
    assert_mount_has_kept_every_write(cluster, workload.appender)
    for volume in VOLUMES:
        assert_three_replicas_are_equal(cluster, volume)
    workload.ledger.judge_file(cluster.backing("alpha", "db"))
    assert_snapshots_are_unchanged(cluster, workload.snapshots)
    assert_backups_restore(cluster, workload.backups)
    assert_undeletes(cluster, deleted_content)
    cluster.wait_ok()
    for log in cluster.site.folder.glob("*/var/log/repld.service.log"):
        assert "Traceback" not in log.read_text(), log


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_cluster_in_use_follows_the_changelog_from_0_4_to_three_replicas_and_loses_nothing():
    with blank_site(names=NAMES) as site:
        cluster = Cluster(site)
        set_up(cluster, RELEASE_0_4, db_options="--nodes beta,gamma")
        deleted_content = delete_volume_with_data(cluster)

        with Appender(cluster.root("gamma") / "srv/data/log") as appender:
            workload = Workload(cluster, appender)
            upgrade_in_turn(workload, upgrade_by_changelog, "0.4.0")
            with workload.stage("three-replicas"):
                for node in NAMES:
                    cluster.follow("2. Restart each voter", node)
                cluster.follow("3. Check each backup store", "alpha")
                assert (site.folder / "store/config-copy").exists()
                cluster.follow("5. Add a third replica, if you want one", "alpha")
                cluster.run("alpha", "replctl set db replicas=3")
                # The holder's monitor still runs 0.4.0, and must find the new replica.
                cluster.run("gamma", "replctl switch r0 --to gamma")

        assert_nothing_is_lost(workload, deleted_content)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_cluster_in_use_with_three_replicas_follows_the_guide_from_0_5_and_loses_nothing():
    with blank_site(names=NAMES) as site:
        cluster = Cluster(site)
        set_up(cluster, RELEASE_0_5, db_options="replicas=3")
        deleted_content = delete_volume_with_data(cluster)

        with Appender(cluster.root("gamma") / "srv/data/log") as appender:
            workload = Workload(cluster, appender)
            upgrade_in_turn(workload, upgrade_by_guide, "0.5.0")
            with workload.stage("restarted"):
                cluster.run("alpha", "replctl volume restart db --drop-clients")
                cluster.run("alpha", "replctl set r0 replicas=3")
                # The holder's monitor still runs 0.5.0.
                cluster.run("gamma", "replctl switch r0 --to gamma")

        assert_nothing_is_lost(workload, deleted_content)
