"""Four real nodes with a catalogue, under random orders and faults at once, judged by the ledger.

Any order may fail. After each round the faults end, and the cluster must come to rest by itself:
each volume served and in sync on its two or three nodes, with every acknowledged write on each, and
no other file.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

from repl.system.files import replace_file
from tests.support.attached import own_mounts
from tests.support.cloning import held_back, running_clone
from tests.support.daemon import wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import ctl, kept_by, listed, wait_all_up, wait_healthy
from tests.support.nodes import ClusterNode, Nodes
from tests.torture import full_disks, group, group_backups, images, io_limits, priorities
from tests.torture.guest import GUEST, migrating_guest
from tests.torture.lane import SWITCHED_SHARE, LaneWatch
from tests.torture.pod import POD, running_pod
from tests.torture.replica_counts import Change, ReplicaCounts, judge

VOLUMES = ("a", "b")
#: An order's volume that no client uses.
SPARE = "spare"
#: It follows the backups of `POD`.
STANDBY = "far"
LASTS_MAX_S = 4.0
#: This outlasts `replace_after` and the time until a node counts as down.
DEAD_S = 16.0
#: The share of the rounds that end with a deletion by mistake.
UNDELETED_SHARE = 0.3
#: The share of those that end with a volume that is created on one replica.
DEGRADED_SHARE = 0.4
#: The share of those that end with the loss of both backings of a volume, and its restore.
RESTORED_SHARE = 0.3
#: The share of those in which a clone of a node runs beside the faults.
CLONED_SHARE = 0.3
#: The share of those that end with a rename, and with the rename back.
RENAMED_SHARE = 0.4
RENAMED = "renamed"
#: The share of those in which a volume's replicas restart in turn beside the faults.
RESTARTED_SHARE = 0.5
#: More than the commands that can run beside one round's faults.
BESIDE_MAX = 20


class Round:
    """The orders and faults that one seed draws for the cluster as it is."""

    def __init__(
        self, nodes: Nodes, volumes: dict, dice: random.Random, counts: ReplicaCounts
    ) -> None:
        self._nodes, self._volumes, self._dice = nodes, volumes, dice
        self._counts = counts
        self._made = f"s{dice.getrandbits(32):x}"
        self.done: Counter[str] = Counter()

    def order(self) -> tuple[ClusterNode, float, tuple[str, ...]]:
        dice = self._dice
        name, node = dice.choice(sorted(self._volumes)), dice.choice(self._nodes.all).name
        holder = dice.choice(self._volumes[name]["nodes"])
        replicas = self._counts.setting()
        waits = [
            *[("move", name, f"--from={holder}")] * 4,
            ("move", name, "--cancel"),
            ("node", "drain", node),
            ("node", "drain", node, "--replicas"),
            ("set", name, f"snapshots.daily={dice.randint(1, 9)}"),
            ("set", name, f"resync_priority={dice.choice(priorities.PRIORITIES)}"),
            ("create", SPARE, "4MiB", replicas),
            ("create", SPARE, "4MiB", replicas, "--allow-degraded"),
            ("delete", SPARE, "--confirm", SPARE),
            ("undelete", SPARE),
            ("create", SPARE, "--from", f"{VOLUMES[0]}@first", replicas),
            ("delete", name, "--purge", "--dry-run"),
        ]
        # Both ids of a former replica are tried. Neither may cost the live volume anything.
        for row in kept_by(self._nodes.all[0], name)[:1]:
            for key in ("id", "copy_id"):
                waits.append(("delete", name, "--purge", f"--id={row[key]}", "--confirm", name))
        others = [
            ("snapshot", "create", name, self._made),
            ("switch", name, f"--to={holder}"),
            ("backup", "create", name, str(self._nodes.folder / "store")),
            # The standby applies it beside the faults.
            *[("backup", "create", POD, str(self._nodes.folder / "store"))] * 2,
            ("verify", name, "--heal", "--background"),
        ]
        words = dice.choice([*((*each, "--timeout=8") for each in waits), *others])
        return dice.choice(self._nodes.all), dice.uniform(0, 1), words

    def give(self, node: ClusterNode, delay_s: float, words: tuple[str, ...]) -> bool:
        """Run a command after the delay, and return whether it reported success."""
        time.sleep(delay_s)
        with contextlib.suppress(subprocess.TimeoutExpired):
            done = node.ctl(*words, deadline_s=30)
            print(f"  {node.name}: {' '.join(words)}: {done.returncode}", flush=True)
            assert "Traceback" not in done.stderr, done.stderr
            self.done[words[0]] += not done.returncode
            return not done.returncode
        return False

    def change_replicas(self, change: Change) -> bool:
        is_done = self.give(change.node, change.delay_s, change.words)
        self.done[f"replicas={change.count}"] += is_done
        return is_done

    def switch_lane(self, dice: random.Random) -> None:
        """Turn a volume's lane off, and on again. Either command may fail."""
        name = dice.choice(VOLUMES)
        for setting in ("lane=false", "lane=true"):
            words = ("set", name, setting, "--timeout=8")
            is_done = self.give(dice.choice(self._nodes.all), dice.uniform(0, 2), words)
            self.done[setting] += is_done

    def change_limits(self, dice: random.Random) -> None:
        """Give a volume I/O limits, and lift them again. Either command may fail."""
        name = dice.choice(VOLUMES)
        limited = [f"{key}={value}" for key, value in dice.choice(io_limits.LIMITS).items()]
        for settings in (limited, io_limits.LIFTED):
            words = ("set", name, *settings, "--timeout=8")
            is_done = self.give(dice.choice(self._nodes.all), dice.uniform(0, 2), words)
            self.done["change of limits"] += is_done

    def restart(self, dice: random.Random) -> None:
        """Restart a volume's replicas, and once more as if interrupted. Either command may fail."""
        words = ("volume", "restart", dice.choice(sorted(self._volumes)), "--drop-clients")
        for timeout_s in (dice.uniform(0.1, 3), 15):
            timed = (*words, f"--timeout={timeout_s:.1f}")
            self.done["restart"] += self.give(dice.choice(self._nodes.all), 0, timed)

    def restart_when_healthy(self, dice: random.Random) -> None:
        """Restart a volume's replicas after the faults, beside which that seldom succeeds."""
        node, name = dice.choice(self._nodes.all), dice.choice(VOLUMES)
        words = ("volume", "restart", name, "--drop-clients", "--timeout=25")
        wait_for(lambda: self.give(node, 1, words), 180, f"the replicas of {name} restart")
        self.done["restart when healthy"] += 1

    def change_paths(self, dice: random.Random) -> None:
        """Reverse the order of a node's addresses, so that its connections change their path."""
        node = dice.choice(self._nodes.all)
        node.hosts = node.hosts[::-1]
        # A fault may start the daemon at any moment.
        replace_file(node.config_path, node.config_text().encode(), 0o600)
        self.done["change of paths"] += self.give(node, dice.uniform(0, 2), ("config", "reload"))

    def strike(self, may_wipe: bool) -> None:
        dice, voters = self._dice, self._nodes.voters
        node, lasts_s = dice.choice(self._nodes.all), dice.uniform(0, LASTS_MAX_S)
        kinds = ["kill", "kill", "worker", "freeze", "stop", "dead", "voters", "etcd wiped"]
        kind = dice.choice(kinds + ["wipe"] * may_wipe)
        time.sleep(dice.uniform(0.3, 2))
        print(f"  {kind}: {node.name}, {lasts_s:.1f} s", flush=True)
        self.done[kind] += 1
        if kind == "worker":
            with contextlib.suppress(AssertionError, ProcessLookupError):  # it may have none
                if pid := node.volume(dice.choice(sorted(self._volumes)))["worker_pid"]:
                    os.kill(pid, signal.SIGKILL)
            return
        if kind == "etcd wiped":
            voters.wipe()
            return
        begin, end = {
            "freeze": (node.freeze, node.thaw),
            "stop": (node.stop, node.start),
            "wipe": (node.wipe, node.start),
            "voters": (voters.kill, voters.start),
        }.get(kind, (node.kill, node.start))
        begin()
        time.sleep(DEAD_S if kind == "dead" else lasts_s)
        end()

    def delete_and_undelete(self, name: str) -> None:
        """Delete a volume that has a ledger, and bring it back beside a fault."""
        alpha = self._nodes.all[0]
        if self._dice.random() < 0.5:  # no primary can then name the last generation
            volume = listed(alpha, name)
            for node in sorted(volume["nodes"], key=lambda each: each == volume["primary"]):
                ctl(self._nodes[node], "volume", "stop", name)
        ctl(alpha, "delete", name, "--confirm", name)
        with ThreadPoolExecutor() as pool:
            given = pool.submit(self.give, alpha, self._dice.uniform(0, 2), ("undelete", name))
            self.strike(may_wipe=False)
            given.result()
        wait_for(lambda: ctl(alpha, "undelete", name), deadline_s=120)
        self.tidy_up()

    def rename(self, name: str, new_name: str) -> None:
        """Rename a volume beside a fault. It must keep its snapshots and its backups."""
        alpha = self._nodes.all[0]
        store = str(self._nodes.folder / "store")
        backup_id = ctl(alpha, "backup", "create", name, store)["id"]
        snapshots = _snapshot_ids(alpha, name)
        node = self._dice.choice(self._nodes.all)
        words = ("rename", name, new_name)
        with ThreadPoolExecutor() as pool:
            given = pool.submit(self.give, node, self._dice.uniform(0, 2), words)
            self.strike(may_wipe=False)
            given.result()
        wait_all_up(self._nodes.all)
        assert len(listed(alpha).keys() & {name, new_name}) == 1
        wait_for(lambda: ctl(alpha, *words), deadline_s=120)
        assert _snapshot_ids(alpha, new_name) >= snapshots
        backups = ctl(alpha, "backup", "list", store)["backups"]
        assert [each["volume"] for each in backups if each["id"] == backup_id] == [new_name]

    def rename_and_back(self, name: str, ledgers: dict[str, Ledger]) -> None:
        """Rename a volume, let another one have its name for a while, and rename it back."""
        alpha = self._nodes.all[0]
        self.rename(name, RENAMED)
        nodes = ",".join(listed(alpha, RENAMED)["nodes"][:2])
        wait_for(lambda: ctl(alpha, "create", name, "4MiB", f"--nodes={nodes}"), deadline_s=120)
        ctl(alpha, "snapshot", "create", name, "first")
        blank = Ledger(1024, seed=0, block_bytes=4096)
        judge(self._nodes, ledgers | {RENAMED: ledgers[name], name: blank})
        ctl(alpha, "delete", name, "--purge", "--confirm", name)
        self.rename(RENAMED, name)

    def lose_and_restore(self, name: str) -> None:
        """Erase every copy of a volume but its backup, and restore that beside a fault."""
        alpha = self._nodes.all[0]
        store = str(self._nodes.folder / "store")
        backup_id = ctl(alpha, "backup", "create", name, store)["id"]
        for row in kept_by(alpha, name):
            ctl(alpha, "delete", name, "--purge", f"--id={row['copy_id']}", "--confirm", name)
        backings = listed(alpha, name)["backings"]
        for node in backings:
            self._nodes[node].kill()
        for node, path in backings.items():
            os.unlink(path)
            self._nodes[node].start()
        wait_all_up(self._nodes.all)
        words = ("backup", "restore", store, backup_id, "--volume", name, "--if-lost")

        def restore_as_advised() -> bool:
            volume = listed(alpha, name)
            steps = (volume["recovery"] or {}).get("steps", ())
            for step in (each for each in steps if "--if-lost" in each["command"]):
                self.give(self._nodes[step["node"] or alpha.name], 0, words)
            assert volume["primary"] and not volume["is_creating"], volume
            return True

        first = self._nodes[next(iter(backings))]
        with ThreadPoolExecutor() as pool:
            given = pool.submit(self.give, first, self._dice.uniform(0, 2), words)
            self.strike(may_wipe=False)
            given.result()
        wait_for(restore_as_advised, deadline_s=180)
        self.tidy_up()
        self.done["lost volume"] += 1

    def create_degraded(self, name: str, ledger: Ledger) -> None:
        """Make a volume anew while its second node is dead, and write to it beside a fault."""
        first, second = self._dice.sample(self._nodes.all, 2)
        ctl(first, "delete", name, "--confirm", name)
        second.kill()
        names = [first.name, second.name]
        others = [node for node in self._nodes if node.name not in names]
        if third := self._counts.third_node(others):
            names.append(third.name)
        words = ("create", name, "4MiB", f"replicas={len(names)}", f"--nodes={','.join(names)}")
        ctl(first, *words, "--allow-degraded", "--background")
        if self._dice.random() < 0.5:
            time.sleep(self._dice.uniform(0, 2))
            first.kill()
            first.start()
        with _client(self._nodes, name, ledger, self._dice.getrandbits(32)) as client:
            client.wait_acknowledged(20, deadline_s=120)
            time.sleep(self._dice.uniform(0, DEAD_S))
            second.start()
            self.strike(may_wipe=False)
            self.tidy_up()
            client.wait_acknowledged(20, deadline_s=120)
        self.done["degraded creation"] += 1

    def tidy_up(self) -> None:
        """Take back what would keep the cluster from its rest. A command may meet an election."""
        alpha = self._nodes.all[0]
        wait_all_up(self._nodes.all)
        for node in self._nodes:
            wait_for(lambda node=node: ctl(alpha, "node", "resume", node.name), deadline_s=120)
        for name in VOLUMES:
            settings = (listed(alpha, name) or {}).get("settings", {})
            if settings.get("lane") is False:
                self.give(alpha, 0, ("set", name, "lane=", "--timeout=8"))
            if settings.keys() & {"iops_limit", "bandwidth_limit"}:
                self.give(alpha, 0, ("set", name, *io_limits.LIFTED, "--timeout=8"))
        if listed(alpha, SPARE):
            wait_for(lambda: ctl(alpha, "delete", SPARE, "--confirm", SPARE), deadline_s=120)


def torture(seed: int, rounds: Iterable[int], ends_s: float) -> str:
    """Play the rounds, and return a summary. Raises AssertionError if a promise is broken."""
    done, played = Counter[str](), 0
    with (
        contextlib.nullcontext() if os.geteuid() else own_mounts(),
        priorities.short_resyncs_paced(),
        Nodes.make(4, cluster=("replace_after = 2", group.COMMANDS), lease_s=2) as nodes,
        contextlib.nullcontext({}) if os.geteuid() else full_disks.overcommitted(nodes) as disks,
        contextlib.nullcontext() if os.geteuid() else group.separate_mount_points(nodes),
    ):
        for node in nodes:
            node.hosts = ("127.0.0.2", "127.0.0.1")
            node.write_config()
        nodes.start()
        wait_all_up(nodes.all)
        ledgers = {name: Ledger(1024, seed=seed, block_bytes=4096) for name in VOLUMES}
        counts = ReplicaCounts(seed, 0)
        for name in VOLUMES:
            ctl(nodes.all[0], "create", name, "4MiB", counts.setting())
        # The copies of this volume take seconds, so faults interrupt them and they must resume.
        ctl(nodes.all[0], "set", VOLUMES[1], "resync_rate_limit=512K")
        ctl(nodes.all[0], "snapshot", "create", VOLUMES[0], "first")
        ctl(nodes.all[0], "backup", "init", str(nodes.folder / "store"), "--no-key")
        ledgers[POD] = ledgers[STANDBY] = Ledger(1024, seed=seed)
        ledgers[GUEST] = Ledger(1024, seed=seed)
        for name in (POD, STANDBY, GUEST):
            ctl(nodes.all[0], "create", name, "4MiB", counts.setting())
        _update_standby(nodes, is_first=True)
        volumes = judge(nodes, ledgers)
        lanes = LaneWatch()
        for number in rounds:
            if time.monotonic() > ends_s:
                break
            threes = [name for name, each in volumes.items() if len(each["nodes"]) == 3]
            print(f"round {number}; three replicas: {', '.join(threes) or 'none'}", flush=True)
            dice = random.Random(f"{seed}/{number}")
            counts = ReplicaCounts(seed, number)
            change = counts.change(nodes, volumes)
            this = Round(nodes, volumes, dice, counts)
            this.done["volume with three replicas"] += len(threes)
            orders = [this.order() for _ in range(dice.randint(1, 3))]
            with contextlib.ExitStack() as stack:
                group_dice = random.Random(f"{seed}/{number}/group")
                if not os.geteuid() and group_dice.random() < group.SHARE:
                    stack.enter_context(group.running_database(nodes, group_dice))
                    orders += [group.order(nodes, group_dice) for _ in range(2)]
                    backups = group_backups.judged_orders(nodes, group_dice, this.done)
                    orders += stack.enter_context(backups)
                    this.done["database on two volumes"] += 1
                clients = [
                    stack.enter_context(_client(nodes, name, ledgers[name], number))
                    for name in VOLUMES
                ]
                if not os.geteuid():
                    stack.enter_context(running_pod(nodes, ledgers[POD], dice, counts.setting()))
                    this.done["pod"] += 1
                    guest_dice = random.Random(f"{seed}/{number}/guest")
                    guest = migrating_guest(nodes, ledgers[GUEST], guest_dice, this.done)
                    stack.enter_context(guest)
                clone_dice = random.Random(f"{seed}/{number}/clone")
                if clone_dice.random() < CLONED_SHARE:
                    stack.enter_context(_stranger(clone_dice.choice(nodes.all)))
                    this.done["clone"] += 1
                image_dice = random.Random(f"{seed}/{number}/images")
                has_images = image_dice.random() < images.SHARE
                image_round = images.ImageRound(nodes, image_dice, this.done)
                disk_dice = random.Random(f"{seed}/{number}/disks")
                with (
                    full_disks.filled(nodes, disks, disk_dice, this.done),
                    ThreadPoolExecutor(BESIDE_MAX) as pool,
                ):
                    given = [pool.submit(this.give, *each) for each in orders]
                    if has_images:
                        given.append(pool.submit(image_round.play))
                    lane_dice = random.Random(f"{seed}/{number}/lane")
                    if lane_dice.random() < SWITCHED_SHARE:
                        given.append(pool.submit(this.switch_lane, lane_dice))
                    limit_dice = random.Random(f"{seed}/{number}/limits")
                    if limit_dice.random() < io_limits.LIMITED_SHARE:
                        given.append(pool.submit(this.change_limits, limit_dice))
                    restart_dice = random.Random(f"{seed}/{number}/restart")
                    has_restarts = restart_dice.random() < RESTARTED_SHARE
                    if has_restarts:
                        given.append(pool.submit(this.restart, restart_dice))
                    path_dice = random.Random(f"{seed}/{number}/paths")
                    given.append(pool.submit(this.change_paths, path_dice))
                    changed = pool.submit(this.change_replicas, change) if change else None
                    # Only a first fault meets two replicas of each volume, so that one may go.
                    for count in range(dice.randint(1, 2)):
                        this.strike(may_wipe=not count)
                    for each in given:
                        each.result()
                this.tidy_up()
                if has_images:
                    image_round.judge_and_delete()
                if has_restarts:
                    this.restart_when_healthy(restart_dice)
                for client in clients:
                    client.wait_acknowledged(20, deadline_s=120)
                lanes.look(nodes)
                lanes.judge()
            _update_standby(nodes)
            if change and changed and changed.result():
                volume = judge(nodes, ledgers)[change.volume]
                assert len(volume["nodes"]) == change.count, volume
            if dice.random() < UNDELETED_SHARE:
                judge(nodes, ledgers)
                this.delete_and_undelete(VOLUMES[1])
            if dice.random() < RESTORED_SHARE:
                judge(nodes, ledgers)
                this.lose_and_restore(VOLUMES[1])
            if dice.random() < DEGRADED_SHARE:
                judge(nodes, ledgers)
                ledgers[VOLUMES[1]] = Ledger(1024, seed=seed + number + 1, block_bytes=4096)
                this.create_degraded(VOLUMES[1], ledgers[VOLUMES[1]])
            if random.Random(f"{seed}/{number}/rename").random() < RENAMED_SHARE:
                judge(nodes, ledgers)
                this.rename_and_back(VOLUMES[0], ledgers)
            volumes = judge(nodes, ledgers)
            done, played = done + this.done, played + 1
    counted = ", ".join(f"{n} × {what}" for what, n in sorted(done.items()))
    return f"{played} rounds; {counted}; lane: {lanes}"


@contextlib.contextmanager
def _stranger(node: ClusterNode) -> Iterator[None]:
    """Run a clone of a node. Whatever happens to that node, the clone must run nothing."""
    print(f"  clone: {node.name}", flush=True)
    with running_clone(node) as clone:
        yield
        assert held_back(clone) == "STRANGER", clone.log_tail()
        assert "Traceback" not in clone.log_text(), clone.log_text()


def _update_standby(nodes: Nodes, *, is_first: bool = False) -> None:
    """Back the pod's volume up, and wait until the standby holds that backup."""
    alpha, store = nodes.all[0], str(nodes.folder / "store")
    made = wait_for(lambda: ctl(alpha, "backup", "create", POD, store), deadline_s=120)
    if is_first:
        primary = nodes[listed(alpha, STANDBY)["primary"]]
        ctl(primary, "backup", "follow", store, POD, STANDBY, "--every=3s", "--confirm", STANDBY)

    def held() -> str:
        return nodes[wait_healthy(alpha, STANDBY)["primary"]].volume(STANDBY)["standby"]["backup"]

    wait_for(lambda: held() == made["id"], deadline_s=120)


def _snapshot_ids(node: ClusterNode, name: str) -> set[str]:
    snapshots = ctl(node, "snapshot", "list", name)["snapshots"]
    return {each["id"] for each in snapshots if each["kind"] == "operator"}


def _client(nodes: Nodes, name: str, ledger: Ledger, seed: int) -> RestingClient:
    uris = [node.uri(name) for node in nodes]
    return RestingClient(ledger, uris, seed=seed, depth=2, flush_every=8, reconnect=True)
