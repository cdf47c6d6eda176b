"""What a primary does about its follower: drop it, or wait for it.

`Generations` creates the generations. The rules are in `docs/internals/three-replicas.md`.
"""

from __future__ import annotations

import math
from typing import Final

from repl.core.membership.generations import Generations
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.replication.writes import ClientWrites
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState

_FREEZE: Final = "the former follower is about to join"
#: The phases of a resync on its source.
_RESYNCING: Final = (Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING)


class Following(Feature):
    """The follower of this node, while this node is primary."""

    poll_time = PollTime.BEFORE_PEERS

    def __init__(self, volume: VolumeState, writes: ClientWrites, generations: Generations) -> None:
        self._volume = volume
        self._writes = writes
        self._generations = generations
        #: A follower connects only to a primary, so its absence counts from this time at most.
        self._primary_since_s = volume.now
        #: The connection number that the follower had after it was dropped for its silence.
        self._silent_on = 0
        #: The replica for which clients wait after it was left out, and since when they do.
        self._awaited: Peer | None = None
        self._awaited_since_s = -math.inf
        #: The nodes in sync, as the others were last told them.
        self._told_in_sync: list[str] = []

    # `Feature`, where these methods are described.

    def watch(self) -> None:
        volume = self._volume
        if not volume.is_primary:
            self._primary_since_s = volume.now
            return
        if self._writes.replies.held and _is_beside_follower(volume.record):
            for each in volume.named():
                if not each.is_established and not each.has_stored_generation:
                    each.note_needed()
        if volume.record.generation.follower and self._is_follower_lost():
            self._generations.drop_follower()

    def tick(self) -> None:
        volume = self._volume
        in_sync = volume.nodes_in_sync() if volume.placement.others else []
        if in_sync != self._told_in_sync:
            self._told_in_sync = in_sync
            volume.outbox.changed = True
            volume.send_status()

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        # Replies may wait for a replica to confirm the generation. That wait ends when a handshake
        # or a confirmation is recorded, or when the next generation leaves the replica out. The
        # announcement rule may not apply to that generation, so the old record counts too.
        if self._volume.is_primary and (_is_beside_follower(old) or _is_beside_follower(new)):
            self._writes.replies.reply_to_waiting()

    @property
    def needs_poll(self) -> bool:
        return self._awaited is not None

    @property
    def prevents_dozing(self) -> bool:
        return self.needs_poll

    def poll(self) -> None:
        if self._awaited is not None and not self._is_worth_waiting(self._awaited):
            self._awaited = None
            self._writes.freezes.thaw(_FREEZE)

    # The no-vote rule: a follower is dropped without a claim.

    def _is_follower_lost(self) -> bool:
        volume, follower = self._volume, self._volume.third
        if follower is None or not follower.is_follower:
            return True
        if follower.name not in volume.placement.others:
            return True
        if follower.connected and volume.now - follower.live.received_s >= volume.lease.length_s:
            follower.drop("it does not answer")
            self._silent_on = follower.connection_number
        if follower.is_established:
            # After an upgrade of all nodes at once, only a new join gives the generation its mark.
            return volume.record.generation.records_grants != self._generations.may_record_grants
        if follower.phase in _RESYNCING:
            return self._generations.is_overdue(follower)
        if follower.absence.has_stopped or follower.connection_number == self._silent_on:
            return True
        away_s = volume.now - max(follower.absence.since_s, self._primary_since_s)
        return away_s >= volume.timeouts.reconnect_grace_s

    # The waiting rule.

    def await_rejoin(self, left_out: Peer) -> None:
        """Hold new requests until a follower that a generation has left out has joined again."""
        self._awaited = left_out
        self._awaited_since_s = self._volume.now
        self._writes.freezes.freeze(_FREEZE)
        self._volume.hooks.ask_for_polls()

    def _is_worth_waiting(self, awaited: Peer) -> bool:
        volume = self._volume
        if awaited.is_named or awaited not in volume.others():
            return False
        if not (volume.is_primary or volume.is_changing_role):
            return False
        limit_s = volume.timeouts.reconnect_grace_s
        if awaited.phase in _RESYNCING:
            limit_s += volume.timeouts.peer_timeout_s
        return volume.now - self._awaited_since_s < limit_s


def _is_beside_follower(record: VolumeRecord) -> bool:
    """Return whether the announcement rule applies. The third node itself may be gone already."""
    return any(entry.follower for entry in record.lineage[:2])
