"""The simple replica, extended by a follower. Without `others` it is that of a pair.

Like the core, it is safe under any settings: they never remove a member, and a follower that they
no longer name may still take the place of a lost secondary.
"""

import asyncio
import time

from repl.api.placeholders import unknown_volume
from repl.core.handshake import decision
from repl.core.model.lineage import Origin
from repl.messages.errors import Refused
from tests.orders.replica import TAKEOVER_S, Replica

_IN_SYNC = {
    "connection_state": "connected",
    "disk_state": "up-to-date",
    "replication_state": "established",
}


class ThreeReplica(Replica):
    #: On the primary: the follower that is in sync. On the follower: that primary.
    follower = leader = None

    def _commit(self, record):
        self.world.names[record.node_id] = self.node.name
        super()._commit(record)

    def close(self):
        self._part_from_follower()
        super().close()

    def _part_from_follower(self):
        primary = self.leader or self
        if primary.follower is not None:
            primary.follower.leader = None
            primary.follower = None

    # Who is who.

    @property
    def members(self):
        """The nodes of its generation's members, the primary first."""
        if self.record is None or not self.record.lineage:
            return []
        generation = self.record.generation
        ids = sorted(generation.members, key=lambda each: each != generation.primary)
        return [self.world.names[each] for each in ids]

    @property
    def named_follower(self):
        has_one = self.record is not None and self.record.lineage
        return self.world.names.get(self.record.generation.follower, "") if has_one else ""

    @property
    def in_sync(self):
        """The replicas that it knows to be in sync, itself included."""
        partners = [each for each in (self.link, self.follower, self.leader) if each]
        return [self, *partners] if partners or self.is_primary else []

    @property
    def peer_name(self):
        if not self.settings.others:
            return super().peer_name
        if self.resync is not None:
            return self.resync[0].node.name
        linked = {*self.settings.others, *self.settings.formers}
        return next((each for each in self.members if each in linked), self.settings.others[0])

    @property
    def _third_name(self):
        others = (self.named_follower if self.is_primary else "", *self.settings.others)
        return next((each for each in others if each not in ("", self.peer_name)), "")

    def _reach(self, name):
        other = self.world.nodes[name].workers.get(self.name)
        if other is None or other.record is None or not other.settings.others:
            return super()._reach(name)
        return (
            other if self.node.name in (*other.settings.others, *other.settings.formers) else None
        )

    # Replication.

    def _new_generation(self, *others, origin=Origin.PROMOTED, follower=None):
        for each in filter(None, (self, *others, follower)):
            each._part_from_follower()
        super()._new_generation(*others, origin=origin, follower=follower)
        if follower is not None:
            self.follower = follower
            follower.leader = self
            follower.resync = None
            follower.file.writes = set(self.file.writes)

    def _may_continue(self):
        return not self.record.is_follower and super()._may_continue()

    @property
    def can_acknowledge(self):
        return super().can_acknowledge and bool(self.follower or not self.named_follower)

    def write(self, write):
        super().write(write)
        if self.follower is not None:
            self.follower.file.writes.add(write)

    def restore(self, backup_id, writes):
        super().restore(backup_id, writes)
        if self.follower is not None:
            self.follower.file.writes = set(writes)

    def tick(self):
        if self.is_primary and self.named_follower:
            self._watch_follower()
        super().tick()
        if self.can_acknowledge and self.settings.others:
            self._fill()

    def _watch_follower(self):
        if self.link is None:
            is_due = self.follower and time.monotonic() - self._alone_s > TAKEOVER_S
            if is_due and self._may_continue():
                self._new_generation(self.follower, origin=Origin.ALONE)
                self.world.seen["swap"] += 1
            return
        is_unwanted = self.named_follower not in self.settings.others
        # The delay leaves time for the secondary to die first.
        if self.follower is None or (is_unwanted and self.world.dice.random() < 0.4):
            self._new_generation(self.link, origin=Origin.ALONE)

    def _meet(self, peer):
        """Link two members, or two blank replicas. With three, `_fill` does the resyncs."""
        ids = {self.record.node_id, peer.record.node_id}
        are_members = bool(self.record.lineage) and ids == {*self.record.generation.members}
        are_blank = self.record.fresh and peer.record.fresh
        if are_members or are_blank or not self.settings.others:
            super()._meet(peer)

    def _fill(self):
        """Resync the replicas that the settings name. The first to finish becomes a member."""
        for name in self.settings.others:
            target = self._reach(name)
            if target is None or target in self.in_sync or self.follower is not None:
                continue
            action = decision.decide(self._hello(target), target._hello(self)).action
            if action not in decision.SOURCE_ACTIONS or target.is_primary:
                continue
            has_all = target.is_whole and target.file.writes == self.file.writes
            if not (has_all or self._has_copied_to(target)):
                continue
            target._unlink()
            if self.link is None:
                self._new_generation(target, origin=Origin.JOINED)
            else:
                self._new_generation(self.link, origin=Origin.JOINED, follower=target)
            return

    # What the supervisor sees.

    def _status_of(self, name):
        """Return the `PeerStatus` of another node."""
        (status,) = unknown_volume(self.name, self.settings.size_bytes, [name])["peers"]
        other = self._reach(name)
        status["member"] = name in self.members
        if other is not None and other in self.in_sync:
            return status | _IN_SYNC | {"role": "primary" if other.is_primary else "secondary"}
        if other is not None and self.is_primary and other.resync and other.resync[0] is self:
            return status | {"connection_state": "connected", "replication_state": "sync-source"}
        return status

    def last_volume(self):
        status = super().last_volume()
        if self.record is None or not self.settings.others:
            return status
        third = self._third_name
        replicas = {
            "wanted": 1 + len(self.settings.others),
            "members": self.members,
            "follower": self.named_follower,
            "in_sync": [each.node.name for each in self.in_sync],
            "is_follower": self.record.is_follower,
            "third": self._status_of(third) if third else None,
        }
        return status | {"peers": [self._status_of(self.peer_name)], "replicas": replicas}

    async def make_follower(self, node):
        await asyncio.sleep(self.world.dice.uniform(0.05, 1))
        if self.is_primary and node not in self.members:
            return {}
        if not (self.is_primary and self.follower and self.link and self.link.node.name == node):
            raise Refused("It cannot exchange.", code="VOLUME_BUSY")
        self._new_generation(self.follower, origin=Origin.JOINED, follower=self.link)
        self.world.seen["exchange"] += 1
        return {}
