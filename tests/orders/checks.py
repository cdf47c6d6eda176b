"""The promises of the orders, judged from the real files and from each write to etcd."""

import os
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from repl.api import cluster_commands as orders
from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Horizon,
    NodeEntry,
    NodeState,
    VolumeEntry,
)
from repl.cluster.catalogue.model.wastebasket import file_suffix
from repl.cluster.catalogue.placement import placement
from repl.core.status import is_solitary
from repl.node.supervisor.catalogue import stored
from tests.orders.runtime import ORDER, PROCESS

SECOND_S = 15


class Violation(Exception):
    def __init__(self, rule, why):
        super().__init__(f"{rule}: {why}")
        self.rule = rule


class Write(NamedTuple):
    number: int
    #: The id of the entry through which a client has written it.
    volume: int


class File:
    """A backing's data. The descriptor keeps its inode from being used again."""

    def __init__(self, path):
        self.fd = os.open(path, os.O_PATH)
        self.writes = set()
        #: False while it is blank, half copied, or given up for a resync.
        self.is_whole = False

    @property
    def exists(self):
        return os.fstat(self.fd).st_nlink > 0


@dataclass
class Order:
    """One run of a command by the operator."""

    command: object
    began_s: float
    #: The entries that it has written.
    written: list = field(default_factory=list)
    is_refused: bool = False
    #: It has ended without knowing whether etcd has taken its write, which may still land.
    is_uncertain: bool = False


class Checks:
    def __init__(self, world):
        self._world = world
        self.files = {}
        #: The acknowledged writes that no fault has destroyed.
        self.acknowledged = set()
        #: By id: the deleted volumes, with the writes from before that, and those that may be gone.
        self.deleted = {}
        self.given_up = set()
        #: The writes in the kept copies that the operator has erased by their own ids.
        self.erased = set()
        #: The writes in the copies that an undelete has passed over. They must not expire.
        self._spared = set()
        #: The backings that have been whole, and the volumes that have been served.
        self._filled = set()
        self._served = set()
        #: By id: the writes that an undeleted volume must have, and the volumes that it stems from.
        self.inherited = {}
        self.ancestors = {}
        self.entries = {}
        self._horizons = set()
        #: The nodes that the operator has ever removed, and thereby given up.
        self._removed = set()
        #: The volumes that may start on one replica, and those with a client.
        self._may_be_degraded, self._used = set(), set()
        #: By replica: since when it has been its volume's only one, beside a free node.
        self._alone_s = {}
        self._makers = set()
        #: By replica: how often a switch has stopped its services in vain since an order.
        self._failed_switches = Counter()

    def fail(self, rule, why):
        self._world.fail(Violation(rule, why))

    def surviving(self):
        return set().union(*(each.writes for each in self.files.values() if each.exists))

    def excuse_losses(self):
        """Call it after a fault has destroyed files."""
        self.acknowledged &= self.surviving()

    def observe(self):
        for replica in self._world.replicas():
            if replica.is_whole:
                self._filled.add(replica.settings.backing)
            if replica.is_primary:
                self._served.add(replica.settings.entry_id)

    def _due(self, volume):
        own = {each for each in self.acknowledged if each.volume == volume}
        return own | (self.inherited.get(volume, set()) & self.acknowledged)

    def on_entries(self, values):
        order = ORDER.get()
        for key, text in values.items():
            entry = encoding.decode_entry(key.partition("/entries/")[2], text)
            if isinstance(entry, NodeEntry) and entry.state is NodeState.REMOVED:
                self._removed.add(entry.name)
            if isinstance(entry, Horizon) and entry not in self._horizons:
                self._on_horizon(entry)
            if not isinstance(entry, VolumeEntry) or (entry.id, entry.nonce) in self.entries:
                continue  # a node refills etcd
            self.entries[entry.id, entry.nonce] = entry
            if order is not None:
                order.written.append(entry)
                self.check_refusal(order)
                if getattr(order.command, "allow_degraded", False):
                    self._may_be_degraded.add(entry.id)
            if entry.is_deleted:
                self._on_tombstone(entry, order)
            elif entry.origin and entry.id not in self.ancestors:
                self.ancestors[entry.id] = {entry.origin, *self.ancestors.get(entry.origin, ())}
                if entry.origin >> 32 == 0:  # a file that no entry names
                    self.ancestors[entry.id] |= self._volumes_found(entry.revival)
                if not order.command.lose_data:
                    self.inherited[entry.id] = self.deleted[entry.origin]
                self._check_choice(entry, order.command)

    def _check_choice(self, entry, command):
        """Check that an undelete passes a newer copy over only if the operator has named another.

        Only the wastebaskets of the nodes that count are meant, and only for a deleted volume.
        """
        copies = self._kept_files(entry.origin)
        if (chosen := copies.get(entry.revival.kept_id)) is None:
            return
        others = set().union(*(each.writes for each in copies.values() if each.is_whole))
        passed = (others & self.deleted.get(entry.origin, set())) - chosen.writes
        is_named = command.node or command.id == f"{entry.revival.kept_id:016x}"
        self._world.seen["passed over"] += bool(passed)
        if passed and not is_named:
            self.fail("newest", f"the undelete of {entry.name} passes over {min(passed)}")
        self._spared |= passed

    def _kept_files(self, volume):
        """Return by replica id the files that a volume has had, and that still lie in place."""
        copies = [each for each in self.entries.values() if each.id == volume]
        return {
            replica.id: self._world.file_at(replica.backing)
            for each in copies
            for replica in each.named_replicas
            if os.path.exists(replica.backing) and replica.node not in self._removed
        }

    def check_success(self, command, reply):
        """Check that a request has had the effect which `replctl` reports with exit status 0."""
        self.observe()
        entry = reply.get("entry")
        if isinstance(command, orders.ClusterMove) and not command.cancel:
            for node, backing in entry["backings"].items():
                if backing not in self._filled:
                    self.fail("success", f"the move is done, and {node} has never had the data")
        elif isinstance(command, orders.ClusterCreate | orders.ClusterUndelete):
            if int(entry["id"], 16) not in self._served:
                self.fail("success", f"{command.verb} is done, and no node has served the volume")
        elif isinstance(command, orders.ClusterDelete):
            is_of_volume = not (command.id or command.former_on)
            if is_of_volume and int(reply["id"], 16) not in self.deleted:
                self.fail("success", "delete is done, and the volume has no tombstone")

    def _on_horizon(self, horizon):
        """Check that no node that counts has stored a volume as live which this one forgets."""
        self._horizons.add(horizon)
        self._world.seen["horizon"] += 1
        self._world.note(f"new {horizon}")
        writer = self._world.nodes[PROCESS.get().name].participant
        for name, node in writer.copy.catalogue.nodes.items() if writer else ():
            found = stored.load(self._world.nodes[name].state_dir)
            if found is not None and node.state is not NodeState.REMOVED:
                live = Catalogue().merged([found.horizon, *found.volumes]).live
                for volume in filter(horizon.has_forgotten, live):
                    self.fail("horizon", f"{name} has {volume.name}, which is forgotten")

    def on_start(self, node, settings):
        """Check that a node starts no volume behind the horizon that it has stored."""
        horizon = stored.load(node.state_dir).horizon
        copies = [each for each in self.entries.values() if each.id == settings.entry_id]
        if copies and all(map(horizon.has_forgotten, copies)):
            self.fail("horizon", f"{node.name} starts {settings.name}, which is forgotten")

    def _copies_of(self, replica):
        return [each for each in self.entries.values() if each.id == replica.settings.entry_id]

    def on_made_alone(self, replica):
        """Check a blank replica that gets a first generation without its peer."""
        self._world.seen["made alone"] += 1
        self._makers.add(replica.record.node_id)
        volume, first = replica.settings.entry_id, self._copies_of(replica)[0].nodes[0]
        if self._copies_of(replica)[-1].restored_backup:
            return
        if volume not in self._may_be_degraded or replica.node.name != first:
            self.fail("created-once", f"{replica} makes the data without an order for that")
        if volume in self._used:
            self.fail("created-once", f"{replica} begins blank, although a client has written")

    def on_client(self, replica):
        """Check that a creation on one replica has ended before the first write."""
        volume = replica.settings.entry_id
        if volume in self._may_be_degraded - self._used:
            self._used.add(volume)
            held = stored.load(replica.node.state_dir).held
            if any(each.id == volume and each.creation for each in held):
                self.fail("final", f"{replica} has a client, and has not stored its creation's end")

    def check_second(self):
        """Check that a volume that never had a second replica does not wait beside a free node."""
        now_s, waiting = time.monotonic(), filter(self._waits_in_vain, self._world.replicas())
        self._alone_s = {each: self._alone_s.get(each, now_s) for each in waiting}
        for replica, since_s in self._alone_s.items():
            if now_s - since_s > SECOND_S:
                self.fail("second", f"{replica} waits for {replica.peer_name} beside a free node")

    def _waits_in_vain(self, replica):
        world, volume = self._world, replica.settings.entry_id
        if volume not in self._used or not replica.is_primary or not is_solitary(replica.record):
            return False
        view = replica.node.participant.copy.view()
        entry = view.catalogue.volumes.get(volume)
        if entry is None or entry.is_deleted or entry.setbacks or view.is_up(replica.peer_name):
            return False
        is_first = replica.record.node_id in self._makers
        is_busy = world.etcd.loss_rate or any(each.move for each in view.catalogue.live)
        return is_first and not is_busy and placement.candidates(view, entry, replica.node.name)

    def _volumes_found(self, revival):
        disks = self._world.nodes[revival.node].folder
        paths = disks.glob(f"*/*{file_suffix(revival.kept_id)}")
        return set().union(*map(self._world.volumes_in, paths))

    def _on_tombstone(self, entry, order):
        verb = order and order.command.verb
        if entry.deletion.is_purged and verb == "delete":
            # An id that the operator has found among the deleted volumes means no live one.
            if entry.id in self.deleted or not order.command.id:
                self.given_up.add(entry.id)
            else:
                self.fail("confirmed", f"the id of a kept copy has erased the live {entry.name}")
        if entry.id in self.deleted:
            return
        if self._due(entry.id) and not (verb == "delete" and order.command.name == entry.name):
            self.fail("ordered", f"{entry.name} has data, and is deleted by {verb}")
        self.deleted[entry.id] = self._due(entry.id)
        for replica in self._world.replicas():
            is_seen = replica.is_primary and order and replica.primary_s < order.began_s
            if replica.settings.entry_id == entry.id and is_seen and replica.services.is_busy:
                self.fail("in-use", f"{replica} is busy, and gets its tombstone")

    def check_refusal(self, order):
        """A creation that was undone has left nothing, and is the only refusal that writes."""
        if order.is_refused and order.written and not order.written[-1].is_deleted:
            self.fail("refusal", f"{order.command.verb} was refused, and has written an entry")
        if order.is_refused and order.written and order.command.verb != "create":
            self.fail("refusal", f"{order.command.verb} was refused, and has deleted")

    def on_order(self, kind):
        if issubclass(kind, orders.NodeOrder | orders.ClusterMove):
            self._failed_switches.clear()

    def on_failed_switch(self, replica):
        """One attempt may have begun before the order, and one after it."""
        self._world.seen["failed switch"] += 1
        self._failed_switches[replica] += 1
        if self._failed_switches[replica] > 2:
            self.fail("undisturbed", f"the services of {replica} are stopped again and again")

    def check_kept(self):
        """Check that no acknowledged write is gone without an order that names its volume."""
        for write in sorted(self.acknowledged - self.surviving()):
            if write in self._spared and not (
                write in self.erased or write.volume in self.given_up
            ):
                self.fail("kept", f"{write} is gone with a copy that an undelete has passed over")
            # An undelete has moved the file, so the write is then the new volume's to lose.
            heirs = [each for each, older in self.ancestors.items() if write.volume in older]
            owners = [e for e in heirs if write in self.inherited.get(e, ())] if heirs else None
            for volume in [write.volume] if owners is None else owners:
                is_given_up = volume in self.given_up or write in self.erased
                if not (is_given_up or self._may_expire(volume)):
                    self.fail("kept", f"{write} is gone, which {volume:x} must have")
            self.acknowledged.discard(write)

    def _may_expire(self, volume):
        world = self._world
        return volume in self.deleted and (world.keep_s < 1000 or world.has_lacked_room)

    def check_serving(self):
        serving = {}
        for replica in self._world.replicas():
            if not replica.can_acknowledge or replica.is_restoring:
                continue
            volume, writes = replica.settings.entry_id, replica.file.writes
            if other := serving.get(volume):
                self.fail("one-primary", f"{replica} and {other} both serve")
            serving[volume] = replica
            family = {volume, *self.ancestors.get(volume, ())}
            if foreign := sorted(each for each in writes if each.volume not in family):
                self.fail("identity", f"{replica} serves {foreign[0]} of another volume")
            others = [
                r
                for r in self._world.replicas()
                if r.settings.entry_id == volume and r.replica_files
            ]
            present = set().union(*(each.file.writes for each in others))
            is_revived = volume in self.inherited and volume not in self._world.wiped_since
            needed = self._due(volume) & present
            if lacking := sorted((needed | (self._due(volume) if is_revived else set())) - writes):
                self.fail("current", f"{replica} serves without {lacking[0]}")

    def check_at_rest(self):
        """Check that no refused or interrupted deletion has left a volume closed."""
        for replica in self._world.replicas():
            is_live = replica.settings.entry_id not in self.deleted
            if is_live and replica.gate.is_closing and replica.can_acknowledge:
                self.fail("refusal", f"{replica} stays closed")
