"""A service on one volume, whose former list would start the program on other data."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.daemon import PORTS, wait_for
from tests.support.etcd import Voters
from tests.support.immutable import make_removable
from tests.support.listing import (
    code_of,
    ctl,
    error_of,
    files_on,
    kept_by,
    listed,
    wait_all_up,
    wait_healthy,
)
from tests.support.nodes import ClusterNode, Nodes
from tests.support.pair import is_in_sync
from tests.support.services import wait_services

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
DEADLINE_S = 90
PROGRAM = """#!/bin/sh
test "$1" = start || exit 0
if mountpoint -q {folder}/db; then echo volume; else echo bare; fi >> {folder}/starts
cat {folder}/db/name >> {folder}/starts || true
"""


class Scene:
    """Two nodes with `r0`. Each daemon has its own mounts."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.alpha, self.beta = nodes.all[:2]
        self.mount = f'"mount:{nodes.folder}/db"'
        self.absent = f'"command:{nodes.folder}/commands/absent"'
        self.app = f'"command:{nodes.folder}/commands/app"'
        self.successor = f'"command:{nodes.folder}/commands/successor"'
        program = nodes.folder / "commands/app"
        program.parent.mkdir()
        program.write_text(PROGRAM.format(folder=nodes.folder))
        program.chmod(0o755)
        shutil.copy(program, program.with_name("successor"))
        (nodes.folder / "db").mkdir()
        for node in nodes:
            node.cluster, node.hides_mounts = (f'commands = "{program.parent}"',), True
            node.write_config()

    def create(self, *entries: str, source: Sequence[str] = ("32MiB", "--mkfs", "ext4")) -> None:
        self.nodes.start()
        wait_all_up(self.nodes.all)
        ctl(self.alpha, "create", "r0", *source, "--nodes", "alpha,beta")
        ctl(self.alpha, "switch", "r0", "--to", "alpha")
        ctl(self.alpha, "set", "r0", f"start=[{', '.join(entries)}]")
        wait_healthy(self.alpha, "r0")

    def change(self, *entries: str) -> None:
        """Have alpha run another list, whether or not beta learns of it."""
        self.alpha.ctl("set", "r0", f"start=[{', '.join(entries)}]")

        def runs() -> bool:
            names = [f'"{e["service"]}"' for e in self.alpha.volume()["services"]["entries"]]
            return names == list(entries)

        wait_for(runs, DEADLINE_S)
        wait_services(self.alpha, "running")

    def restart(self, node: ClusterNode, *, has_etcd: bool) -> None:
        if node.process is not None:
            node.stop()
        engine, endpoints, lease = self.nodes.voters.options(1)
        closed = "endpoints = " + str([f"http://127.0.0.1:{PORTS.take()}" for _ in range(3)])
        node.failover = (engine, endpoints if has_etcd else closed, lease)
        node.write_config()
        self.nodes.start(node)

    def subvolume(self, name: str) -> str:
        return f'{{ service = {self.mount}, options = "subvol={name}" }}'

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Keep alpha's mount busy, as a shell in its directory does."""
        assert self.alpha.process is not None
        fd = os.open(f"/proc/{self.alpha.process.pid}/root{self.nodes.folder}/db", os.O_RDONLY)
        try:
            yield
        finally:
            os.close(fd)

    def take_starts(self) -> list[str]:
        """Return what the program has found at each start since the last call."""
        (file := self.nodes.folder / "starts").touch()
        found = file.read_text().split()
        file.write_text("")
        return found


@contextlib.contextmanager
def scene_of(node_count: int) -> Iterator[Scene]:
    if os.geteuid():
        pytest.skip("mounting needs root")
    with Nodes.make(node_count, lease_s=1) as nodes:
        try:
            yield Scene(nodes)
        finally:
            for node in nodes:
                if node.process is not None:
                    node.stop()
            make_removable(nodes.folder / "db")


@pytest.fixture
def blank() -> Iterator[Scene]:
    with scene_of(2) as scene:
        yield scene


@pytest.fixture
def missed(blank: Scene) -> Scene:
    blank.create(blank.app)
    blank.restart(blank.beta, has_etcd=False)
    blank.change(blank.mount, blank.app)
    wait_for((blank.beta.state_dir / "lineups.json").exists, DEADLINE_S)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    assert blank.take_starts()[-1] == "volume"
    return blank


@pytest.fixture
def btrfs(blank: Scene) -> Scene:
    """Return a program on the subvolume `old`. That and `new` have a file with their name."""
    if not shutil.which("mkfs.btrfs") or "btrfs" not in Path("/proc/filesystems").read_text():
        pytest.skip("needs btrfs")
    image = blank.nodes.folder / "image.raw"
    subprocess.run(["truncate", "--size=32M", image], check=True)
    subprocess.run(["mkfs.btrfs", "--quiet", "--mixed", image], check=True)
    script = "mount image.raw db; cd db\n"
    script += "for name in old new; do btrfs subvolume create $name; echo $name > $name/name; done"
    subprocess.run(["unshare", "--mount", "sh", "-ec", script], cwd=image.parent, check=True)
    blank.create(blank.subvolume("old"), blank.app, source=("--from", str(image)))
    assert blank.take_starts() == ["volume", "old"]
    return blank


def outcome_on(node: ClusterNode) -> str:
    """Return whether the services of a new primary end up "running" or "waiting"."""

    def settled() -> str:
        state = node.volume()["services"]["state"]
        return state if state in ("running", "waiting") else ""

    return wait_for(settled, DEADLINE_S)


def lose_and_overtake(scene: Scene, snapshot: Path | None = None, writes: int = 4) -> None:
    """Let etcd lose the change while alpha is down, and write the entry several times."""
    scene.alpha.stop()
    scene.nodes.voters.wipe(snapshot)
    scene.restart(scene.beta, has_etcd=True)
    wait_for(lambda: listed(scene.beta, "r0"), DEADLINE_S)
    for limit in range(1000, 1000 + writes):
        assert code_of(scene.beta, "set", "r0", f"iops_limit={limit}") == "NODE_LAGS"


def follow_the_advice(scene: Scene, primary: ClusterNode) -> None:
    primary.ctl("set", "r0", f"start=[{scene.mount}, {scene.app}]")
    wait_services(primary, "running")
    assert scene.take_starts() == ["volume"]


def test_a_rebuilt_etcd_does_not_make_the_outdated_list_current(missed):
    lose_and_overtake(missed)
    wait_for(lambda: ctl(missed.beta, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)
    assert outcome_on(missed.beta) == "waiting"
    follow_the_advice(missed, missed.beta)


def test_the_former_primary_does_not_go_back_to_the_outdated_list(missed):
    lose_and_overtake(missed)
    missed.nodes.start()
    wait_for(lambda: len(missed.alpha.volume()["services"]["entries"]) == 1, DEADLINE_S)
    primary = wait_for(lambda: [e for e in missed.nodes if e.volume()["serving"]], DEADLINE_S)[0]
    assert outcome_on(primary) == "waiting"
    assert "bare" not in missed.take_starts()
    follow_the_advice(missed, primary)


def test_a_list_without_the_program_does_not_end_the_wait(missed):
    missed.change(missed.mount)
    assert "outdated `start` list" in error_of(missed.alpha, "switch", "r0")["why"]


def test_an_undelete_does_not_enable_the_outdated_list(missed):
    missed.alpha.ctl("delete", "r0", "--confirm", "r0")
    missed.alpha.wipe()
    missed.restart(missed.beta, has_etcd=True)
    missed.nodes.start()
    wait_for(lambda: any(each["node"] == "beta" for each in kept_by(missed.beta)), DEADLINE_S)
    wait_all_up(missed.nodes.all)
    ctl(missed.beta, "undelete", "r0")
    assert "start" not in listed(missed.beta, "r0")["settings"]


def test_a_switch_without_etcd_is_not_refused_for_a_missed_program(blank):
    blank.create(blank.mount, blank.app)
    blank.restart(blank.beta, has_etcd=False)
    blank.change(blank.mount, blank.app, f'{blank.app[:-1]} second"')
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    ctl(blank.alpha, "switch", "r0")
    assert outcome_on(blank.beta) == "running"


def test_a_switch_does_not_return_a_program_to_the_former_subvolume(btrfs):
    btrfs.restart(btrfs.beta, has_etcd=False)
    btrfs.alpha.ctl("set", "r0", f"start=[{btrfs.subvolume('new')}, {btrfs.app}]")
    wait_for(lambda: "new" in btrfs.take_starts(), DEADLINE_S)
    wait_for(lambda: is_in_sync(btrfs.alpha.volume()), DEADLINE_S)
    btrfs.alpha.ctl("switch", "r0")
    assert "old" not in btrfs.take_starts()


def test_a_failed_change_does_not_return_a_program_to_the_former_subvolume(btrfs):
    btrfs.alpha.ctl("set", "r0", f"start=[{btrfs.subvolume('new')}, {btrfs.app}, {btrfs.absent}]")
    assert btrfs.take_starts()[-1] == "new"


@pytest.mark.parametrize("is_top", [False, True])
def test_a_busy_mount_does_not_keep_a_program_on_the_former_subvolume(btrfs, is_top):
    mount = btrfs.mount if is_top else btrfs.subvolume("new")
    with btrfs.busy():
        btrfs.alpha.ctl("set", "r0", f"start=[{mount}, {btrfs.app}]")
    assert "old" not in btrfs.take_starts()


def test_a_busy_mount_is_adopted_if_it_has_the_right_subvolume(btrfs):
    mount = btrfs.subvolume("old,noatime")
    with btrfs.busy():
        ctl(btrfs.alpha, "set", "r0", f"start=[{mount}, {btrfs.app}]")
    assert btrfs.take_starts() == ["volume", "old"]


def test_a_mount_that_has_replaced_a_busy_one_survives_a_failed_switch(btrfs):
    alpha = btrfs.alpha
    with btrfs.busy():
        alpha.ctl("set", "r0", f"start=[{btrfs.subvolume('new')}, {btrfs.app}]", "--background")
        wait_for(lambda: "did not stop" in alpha.ctl("events", "r0").stdout, DEADLINE_S)
    wait_services(alpha, "running")
    wait_healthy(alpha, "r0")
    assert btrfs.take_starts() == ["volume", "new"]
    with btrfs.busy():
        assert code_of(alpha, "switch", "r0", "--to", "beta") == "SWITCH_FAILED"
        assert btrfs.take_starts() == ["volume", "new"]


def test_a_switch_does_not_return_to_a_program_that_was_replaced(blank):
    blank.create(blank.mount, blank.app)
    blank.restart(blank.beta, has_etcd=False)
    blank.change(blank.mount, f'{blank.app[:-1]} --data version-2"')
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    blank.take_starts()
    blank.alpha.ctl("switch", "r0")
    assert not blank.take_starts()


def test_a_resync_without_a_primary_tells_that_the_list_is_outdated(blank):
    blank.create(blank.app)
    blank.beta.stop()
    blank.change(blank.mount, blank.app)
    blank.restart(blank.alpha, has_etcd=False)
    ctl(blank.alpha, "demote", "r0")
    blank.restart(blank.beta, has_etcd=False)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    blank.take_starts()
    wait_for(lambda: ctl(blank.beta, "promote", "r0"), DEADLINE_S)
    assert (outcome_on(blank.beta), blank.take_starts()) == ("waiting", [])


def test_an_undelete_does_not_end_the_wait_for_a_lost_change(missed):
    lose_and_overtake(missed)
    missed.nodes.start()
    wait_for(lambda: len(missed.alpha.volume()["services"]["entries"]) == 1, DEADLINE_S)
    wait_for(lambda: is_in_sync(missed.alpha.volume()), DEADLINE_S)
    wait_all_up(missed.nodes.all)
    wait_for(lambda: ctl(missed.beta, "delete", "r0", "--confirm", "r0"), DEADLINE_S)
    wait_for(lambda: len(kept_by(missed.beta)) == 2, DEADLINE_S)
    ctl(missed.beta, "undelete", "r0")
    assert "start" not in listed(missed.beta, "r0")["settings"], missed.take_starts()


def test_an_undelete_enables_a_current_list(blank):
    blank.create(blank.app)
    blank.change(blank.mount, blank.app)
    ctl(blank.alpha, "delete", "r0", "--confirm", "r0")
    wait_for(lambda: len(kept_by(blank.beta)) == 2, DEADLINE_S)
    blank.take_starts()
    ctl(blank.beta, "undelete", "r0")
    assert wait_for(blank.take_starts, DEADLINE_S) == ["volume"]


def test_a_resync_tells_that_the_list_is_outdated_before_the_supervisor_sees_it(blank):
    blank.create(blank.app)
    blank.beta.stop()
    blank.change(blank.mount, blank.app)
    os.kill(blank.alpha.process.pid, signal.SIGSTOP)
    try:
        blank.restart(blank.beta, has_etcd=False)
        wait_for(lambda: is_in_sync(blank.beta.volume()), DEADLINE_S)
    finally:
        blank.alpha.kill()
    blank.take_starts()
    wait_for(lambda: ctl(blank.beta, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)
    assert (outcome_on(blank.beta), blank.take_starts()) == ("waiting", [])


def test_a_failed_change_does_not_return_to_a_program_whose_successor_has_run(blank):
    blank.create(blank.mount, blank.app)
    blank.take_starts()
    entries = [blank.mount, f'{blank.app[:-1]} --data version-2"', blank.absent]
    error = error_of(blank.alpha, "set", "r0", f"start=[{', '.join(entries)}]")
    assert (error["code"], blank.take_starts()) == ("SERVICES_KEPT", [])
    blank.alpha.ctl(*shlex.split(error["next_steps"][-1]["command"])[1:])
    assert wait_for(blank.take_starts, DEADLINE_S) == ["volume"]


def test_an_entry_that_dies_after_its_start_does_not_undo_a_later_program(blank):
    blank.create(blank.mount, blank.app)
    blank.take_starts()
    helper = blank.nodes.folder / "commands/helper"
    helper.write_text('#!/bin/sh\ntest "$1" != monitor\n')
    helper.chmod(0o755)
    dying = f'{{ service = "command:{helper}", monitor = true }}'
    entries = [blank.mount, dying, f'{blank.app[:-1]} --data version-2"']
    error = error_of(blank.alpha, "set", "r0", f"start=[{', '.join(entries)}]")
    assert (error["code"], blank.take_starts()) == ("SERVICES_KEPT", [])


def test_a_lineup_outlasts_a_crash_before_the_supervisor_has_heard_it(blank):
    blank.create(blank.app)
    blank.restart(blank.beta, has_etcd=False)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    os.kill(blank.beta.process.pid, signal.SIGSTOP)
    try:
        blank.change(blank.mount, blank.app)
        assert is_in_sync(blank.alpha.volume())
    finally:
        blank.alpha.kill()
        blank.beta.kill()
    blank.take_starts()
    blank.nodes.start(blank.beta)
    wait_for(lambda: ctl(blank.beta, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)
    assert (outcome_on(blank.beta), blank.take_starts()) == ("waiting", [])


@pytest.fixture
def small_state_dir(blank: Scene) -> Iterator[Path]:
    folder = blank.beta.state_dir
    folder.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-osize=32M,mode=700", "state", folder], check=True)
    yield folder
    subprocess.run(["umount", "--lazy", folder], check=True)


def fill(folder: Path) -> Path:
    filler = folder / "filler"
    subprocess.run(["dd", "if=/dev/zero", f"of={filler}", "bs=4k"], capture_output=True)
    return filler


def test_a_node_takes_no_data_until_it_can_store_the_lineup(blank, small_state_dir):
    blank.create(blank.app)
    blank.restart(blank.beta, has_etcd=False)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    (backing,) = files_on(blank.beta, blank.alpha)
    before = backing.read_bytes()
    filler = fill(small_state_dir)
    blank.change(blank.mount, blank.app)
    assert backing.read_bytes() == before
    for node in blank.nodes:
        wait_for(lambda node=node: "No space left" in node.ctl("status").stdout, DEADLINE_S)
        assert "free some space" in node.ctl("status").stdout
    filler.unlink()
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)


@pytest.mark.parametrize("has_etcd", [False, True])
def test_a_full_state_directory_takes_data_after_an_appended_program(
    blank, small_state_dir, has_etcd
):
    blank.create(blank.mount, blank.app)
    blank.restart(blank.beta, has_etcd=has_etcd)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    fill(small_state_dir)
    blank.change(blank.mount, blank.app, f'{blank.app[:-1]} second"')
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)


def test_a_restored_etcd_does_not_bring_back_a_list_that_was_undone(blank):
    blank.create(blank.mount, blank.app)
    blank.beta.stop()
    blank.change(blank.app)
    snapshot = blank.nodes.folder / "etcd.db"
    blank.nodes.voters.etcdctl("snapshot", "save", snapshot)
    blank.change(blank.mount, blank.app)
    blank.restart(blank.beta, has_etcd=False)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    blank.alpha.kill()
    blank.beta.stop()
    blank.nodes.voters.wipe(snapshot)
    blank.restart(blank.beta, has_etcd=True)
    wait_for(lambda: len(blank.beta.volume()["services"]["entries"]) == 1, DEADLINE_S)
    blank.take_starts()
    wait_for(lambda: ctl(blank.beta, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)
    assert (outcome_on(blank.beta), blank.take_starts()) == ("waiting", [])
    follow_the_advice(blank, blank.beta)


def restore_on_beta(scene: Scene, snapshot: Path, *entries: str) -> None:
    """Restore etcd while alpha is down, and wait until beta has the snapshot's list."""
    scene.beta.stop()
    scene.nodes.voters.wipe(snapshot)
    scene.restart(scene.beta, has_etcd=True)

    def listed_entries() -> list[str]:
        services = scene.beta.volume().get("services") or {"entries": []}
        return [f'"{each["service"]}"' for each in services["entries"]]

    wait_for(lambda: listed_entries() == list(entries), DEADLINE_S)


@pytest.mark.parametrize("restores", [1, 3])
def test_no_series_of_restores_brings_back_a_list_that_was_undone(blank, restores):
    """With one restore, the node's own list is empty."""
    mounted = [blank.mount, blank.app]
    own = mounted if restores > 1 else []
    between = [[blank.app], mounted, [blank.app]][:restores]
    blank.create(*own)
    blank.beta.stop()
    snapshots = [blank.nodes.folder / f"etcd-{at}.db" for at in range(restores)]
    for snapshot, entries in zip(snapshots, between, strict=True):
        blank.change(*entries)
        blank.nodes.voters.etcdctl("snapshot", "save", snapshot)
    blank.change(*mounted)
    if not own:
        blank.alpha.ctl("set", "r0", "start=[]")
        wait_for(
            lambda: not (blank.alpha.volume().get("services") or {}).get("entries"), DEADLINE_S
        )
    blank.restart(blank.beta, has_etcd=False)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    blank.alpha.kill()
    for snapshot, entries in zip(snapshots, between, strict=True):
        restore_on_beta(blank, snapshot, *entries)
    blank.take_starts()
    wait_for(lambda: ctl(blank.beta, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)
    assert (outcome_on(blank.beta), blank.take_starts()) == ("waiting", [])
    if not own:
        blank.beta.ctl("set", "r0", "start=[]")  # that is the lost list
    follow_the_advice(blank, blank.beta)


@pytest.fixture
def replaced(blank: Scene) -> Scene:
    """Return beta as the primary, after etcd has lost the replacement of the program."""
    blank.create(blank.mount, blank.app)
    blank.restart(blank.beta, has_etcd=False)
    blank.change(blank.mount, blank.successor)
    wait_for(lambda: is_in_sync(blank.alpha.volume()), DEADLINE_S)
    lose_and_overtake(blank)
    wait_for(lambda: ctl(blank.beta, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)
    assert outcome_on(blank.beta) == "waiting"
    blank.take_starts()
    return blank


def test_an_edit_of_the_outdated_list_does_not_start_the_replaced_program(replaced):
    replaced.beta.ctl("set", "r0", f"start+={replaced.absent}")
    wait_for(lambda: len(replaced.beta.volume()["services"]["entries"]) > 1, DEADLINE_S)
    assert (outcome_on(replaced.beta), replaced.take_starts()) == ("waiting", [])


def test_a_failure_of_the_list_that_is_set_again_does_not_start_the_replaced_program(replaced):
    (replaced.nodes.folder / "commands/successor").write_text('#!/bin/sh\ntest "$1" != start\n')
    entries = f"start=[{replaced.mount}, {replaced.successor}]"
    replaced.beta.ctl("set", "r0", entries)
    wait_for(lambda: replaced.beta.events("SERVICE_FAILED"), DEADLINE_S)
    assert not replaced.beta.events("SERVICE_REJECTED")


def test_a_change_passes_after_a_node_without_a_lineup_has_set_the_lost_list_again(blank):
    blank.create(blank.app)
    blank.beta.stop()
    blank.change(blank.mount, blank.app)
    lose_and_overtake(blank)
    blank.beta.ctl("set", "r0", f"start=[{blank.mount}, {blank.app}]")
    blank.nodes.start()
    wait_healthy(blank.alpha, "r0")
    ctl(blank.alpha, "switch", "r0", "--to", "alpha")
    blank.change(blank.mount, blank.successor)
    ctl(blank.alpha, "switch", "r0", "--to", "beta")
    assert outcome_on(blank.beta) == "running"


def stored_catalogue(node: ClusterNode) -> str:
    return (node.state_dir / "catalogue.json").read_text()


@pytest.fixture
def three() -> Iterator[Scene]:
    with scene_of(3) as scene:
        scene.create(scene.mount, scene.app)
        yield scene


def lose_move_and_replacement(scene: Scene) -> None:
    """Let gamma run the successor. Then let beta's outdated entry replace the one of gamma."""
    alpha, _beta, gamma = scene.nodes
    wait_for(lambda: not listed(alpha, "r0")["move"], DEADLINE_S)
    scene.change(scene.mount, scene.successor)
    wait_for(lambda: ctl(alpha, "switch", "r0", "--to", "gamma"), DEADLINE_S)
    gamma.stop()
    lose_and_overtake(scene, writes=12)
    scene.take_starts()
    scene.nodes.start(gamma)
    wait_for(lambda: '"iops_limit":1011' in stored_catalogue(gamma), DEADLINE_S)
    wait_for(lambda: ctl(gamma, "promote", "r0", "--peer-dead", "alpha"), DEADLINE_S)


def test_the_newcomer_of_an_outdated_entry_does_not_start_the_replaced_program(three):
    alpha, beta, gamma = three.nodes
    ctl(alpha, "resync", "r0", "pause")
    ctl(alpha, "move", "r0", "--from", "beta", "--to", "gamma", "--background")
    wait_for(lambda: '"move":{' in stored_catalogue(beta), DEADLINE_S)
    three.restart(beta, has_etcd=False)
    ctl(alpha, "resync", "r0", "resume")
    lose_move_and_replacement(three)
    assert (outcome_on(gamma), three.take_starts()) == ("waiting", [])


def test_a_backup_does_not_carry_the_list_of_an_entry_that_has_lost_its_node(three):
    alpha, beta, gamma = three.nodes
    three.restart(beta, has_etcd=False)
    alpha.ctl("move", "r0", "--from", "beta", "--to", "gamma", "--background")
    lose_move_and_replacement(three)
    store = three.nodes.folder / "store"
    gamma.ctl_ok("backup", "init", store, "--no-key")
    assert "outdated `start` list" in error_of(gamma, "backup", "create", "r0", store)["why"]


def test_a_failed_change_does_not_return_to_a_list_whose_successor_etcd_has_on_trial(blank):
    blank.create(blank.mount, blank.app)
    ctl(blank.alpha, "failover", "pause", "r0")
    ctl(blank.alpha, "services", "stop", "r0")
    ctl(blank.alpha, "set", "r0", f"start=[{blank.mount}, {blank.successor}]")
    blank.beta.stop()
    snapshot = blank.nodes.folder / "etcd.db"
    blank.nodes.voters.etcdctl("snapshot", "save", snapshot)
    ctl(blank.alpha, "services", "start", "r0")
    wait_for(lambda: '"trial":{' not in stored_catalogue(blank.alpha), DEADLINE_S)
    ctl(blank.alpha, "services", "stop", "r0")
    blank.take_starts()
    with Voters.make(3) as restored:  # alpha does not reach these
        restored.wipe(snapshot)
        blank.beta.failover = restored.options(1)
        blank.beta.write_config()
        blank.nodes.start(blank.beta)
        wait_for(lambda: listed(blank.beta, "r0"), DEADLINE_S)
        for change in ("iops_limit=1000", f"start=[{blank.mount}, {blank.absent}]"):
            blank.beta.ctl("set", "r0", change)
        blank.restart(blank.beta, has_etcd=True)
    wait_for(lambda: "commands/absent" in str(blank.alpha.volume()["services"]), DEADLINE_S)
    code = code_of(blank.alpha, "services", "start", "r0")
    assert (code, blank.take_starts()) == ("SERVICE_UNAVAILABLE", [])


def test_a_restart_does_not_return_to_a_program_whose_successor_has_run(blank):
    blank.create(blank.mount, blank.app)
    entries = f"start=[{blank.mount}, {blank.successor}, {blank.absent}]"
    assert code_of(blank.alpha, "set", "r0", entries) == "SERVICES_KEPT"
    ctl(blank.alpha, "failover", "pause", "r0")
    unusable = f'{{ service = {blank.mount}, options = "mistyped" }}'
    assert code_of(blank.alpha, "set", "r0", f"start=[{unusable}]") == "SERVICES_KEPT"
    for node in blank.nodes:
        node.stop()
    blank.take_starts()
    blank.nodes.start()
    primary = wait_for(lambda: [e for e in blank.nodes if e.volume()["serving"]], DEADLINE_S)[0]
    wait_for(lambda: primary.volume()["services"]["state"] in ("failed", "running"), DEADLINE_S)
    assert not blank.take_starts()


def test_a_failure_that_etcd_has_missed_does_not_undo_a_list_that_has_run_since(blank):
    alpha, beta = blank.nodes
    blank.create(blank.mount, blank.app)
    ctl(alpha, "services", "stop", "r0")
    successor = blank.nodes.folder / "commands/successor"
    successor.write_text('#!/bin/sh\ntest "$1" != start\n')
    ctl(alpha, "set", "r0", f"start=[{blank.mount}, {blank.successor}]")
    blank.nodes.voters.kill(0, 1, 2)
    assert code_of(alpha, "services", "start", "r0") == "SERVICE_REJECTED"
    successor.write_text("#!/bin/sh\n")
    ctl(alpha, "switch", "r0", "--to", "beta")
    assert outcome_on(beta) == "running"
    assert "commands/successor" in str(beta.volume()["services"]["entries"])
    blank.take_starts()
    beta.kill()
    blank.nodes.voters.start(0, 1, 2)
    wait_for(lambda: alpha.volume()["serving"], DEADLINE_S)
    wait_for(lambda: '"trial":{' not in stored_catalogue(alpha), DEADLINE_S)
    wait_services(alpha, "running")
    assert not blank.take_starts()
