"""The vouching rule: the follower backs either a return of two replicas, or the use of a grant.

A member asks in its HELLO, and the follower answers in the next one. Both connections are declined
as usual, so no data flows. The rules are in `docs/internals/power-cuts.md`.
"""

from __future__ import annotations

from repl.core.handshake.decision import Action, Decision
from repl.core.handshake.hello import Hello
from repl.core.membership import promotion
from repl.core.model import lineage
from repl.core.model.lineage import Generation, Lineage
from repl.core.model.pins import Trust
from repl.core.model.states import AGREED
from repl.core.model.vouches import FollowerAnswer, Vouch
from repl.core.state.feature import Feature
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason


class Vouching(Feature):
    """The follower's promises, and a member's judgement of them."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self._vouches = volume.contact.vouches
        #: False once this node may have vouched for a return. An earlier process may have.
        self._may_record_grant = False
        #: By name: when a member last showed this generation and all of its unsynced writes.
        self._kept_cache_s: dict[str, float] = {}

    def refuse_decision(self, peer: Peer, decision: Decision) -> bool:
        volume = self._volume
        theirs = peer.their_hello
        assert theirs is not None
        if volume.record.is_follower:
            self._answer(peer, theirs)
        elif peer is volume.third and not (volume.is_primary or volume.record.fresh):
            self._take_answer(peer, theirs, decision)
        return False

    def on_handshake_recorded(self, peer: Peer, theirs: Hello) -> None:
        """Remove the mark of this generation if the peer may not keep the recording rule."""
        volume = self._volume
        record = volume.record
        if peer.is_extra or record.fresh or not record.generation.records_grants:
            return
        is_unmarked_there = any(
            entry.id == record.generation.id and not entry.records_grants
            for entry in theirs.lineage
        )
        is_older = not (theirs.failover_level and volume.failover_level)
        if is_unmarked_there or is_older or theirs.arbiter != volume.arbiter_id:
            volume.change_record(record.end_recording())

    def on_peer_in_sync(self, peer: Peer) -> None:
        self._may_record_grant = True
        self._vouches.given.clear()

    # A member.

    def _take_answer(self, follower: Peer, theirs: Hello, decision: Decision) -> None:
        volume = self._volume
        vouch = theirs.vouch
        is_stored = theirs.outdated and theirs.node_id == volume.record.generation.follower
        if vouch is Vouch.GRANT and not is_stored:
            vouch = Vouch.NONE
        objection = _objection(follower, decision)
        self._vouches.answer = FollowerAnswer(vouch, volume.now, promotion.epoch(volume), objection)

    # The follower.

    def _answer(self, member: Peer, theirs: Hello) -> None:
        volume = self._volume
        record = volume.record
        if theirs.fresh or theirs.node_id not in record.generation.members:
            return
        is_whole = not (theirs.cache_lost or theirs.inconsistent or theirs.outdated)
        if is_whole and theirs.lineage[0].id == record.generation.id:
            self._kept_cache_s[member.name] = volume.now
        if theirs.wanted_vouch is Vouch.GRANT and self._can_record_grant_of(theirs):
            self._record_grant(member)
        elif theirs.wanted_vouch is Vouch.TWO_OF_THREE and self._can_return_with(member, theirs):
            self._may_record_grant = False
            self._vouches.given[member.name] = Vouch.TWO_OF_THREE
        else:
            self._vouches.given.pop(member.name, None)

    def _can_record_grant_of(self, theirs: Hello) -> bool:
        record = self._volume.record
        # A grant from before this node's generation is void.
        is_current = any(entry.id == record.generation.id for entry in theirs.lineage)
        return self._may_record_grant and is_current and not record.released

    def _record_grant(self, member: Peer) -> None:
        """Store `outdated`. The next HELLO waits for that commit."""
        volume = self._volume
        for other in volume.others():
            if other is not member:
                other.drop(f"{member.name} continues in its place")
        if not volume.record.outdated:
            volume.change_record(volume.record.mark_outdated())
        self._vouches.given[member.name] = Vouch.GRANT

    def _can_return_with(self, member: Peer, theirs: Hello) -> bool:
        volume = self._volume
        # A clean stop beside a primary sets both flags, and records nothing.
        if volume.record.outdated and not volume.record.released:
            return False
        if volume.contact.is_being_forced(volume.now) or volume.is_changing_role:
            return False
        if any(other.phase in AGREED for other in volume.others()):
            return False
        is_other_better = any(
            name != member.name and volume.now - shown_s <= volume.timeouts.meeting_s
            for name, shown_s in self._kept_cache_s.items()
        )
        return not (theirs.cache_lost and is_other_better)


def shares_generation(mine: Lineage, theirs: Lineage, node_id: int, follower_id: int) -> bool:
    """Return whether the absent member had to record any step beyond these two lineages.

    They may differ by generations that were being stored when the nodes went down. Each of those
    must have the same three replicas, or this node alone.
    """
    ancestor = lineage.common_ancestor(mine, theirs)
    if ancestor is None or ancestor.follower != follower_id or node_id not in ancestor.members:
        return False

    def is_bound(entry: Generation) -> bool:
        return entry.records_grants and entry.named == ancestor.named

    own = [entry for entry in lineage.since(mine, ancestor.id) if entry.members != (node_id,)]
    return all(map(is_bound, (ancestor, *own, *lineage.since(theirs, ancestor.id))))


def _objection(follower: Peer, decision: Decision) -> Reason | None:
    """Return why this handshake cannot show that this replica has every flushed write, or None."""
    mine = follower.my_hello
    theirs = follower.their_hello
    assert mine is not None and theirs is not None
    is_refused = decision.action in (Action.REFUSE, Action.SPLIT_BRAIN)
    if is_refused or theirs.fresh or theirs.inconsistent:
        return follower.reason("follower-unusable")
    if not shares_generation(mine.lineage, theirs.lineage, mine.node_id, theirs.node_id):
        return follower.reason("follower-elsewhere")
    if set(mine.tokens).isdisjoint(theirs.tokens):
        return follower.reason("follower-without-contact")
    if mine.doubt >= Trust.UNPROVEN.doubt > theirs.doubt:
        return follower.reason("backing-unverified")
    return None
