"""Keeping the same snapshots on both nodes: their listings, deletions, and fetching.

A node never drops a snapshot because its peer lacks it. It drops one that either node lists as
deleted, and fetches the others. A fetch copies the blocks in which a snapshot differs from a newer
one that both hold. If there is none, the nodes first take an **anchor**.

A node that doubts its copy first compares it with the peer's. Equal copies end the doubt, also one
that both nodes share. `copy_state.py` has the states that a copy passes through.

With three replicas, the secondary and the follower each do all this with the primary. The primary
fetches from its follower what its secondary cannot supply.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from repl.core import wire
from repl.core.growth.state import GrowthState
from repl.core.model import snapshot_jobs as jobs
from repl.core.model.differences import union
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.snapshot_index import ANCHOR, BACKUP, DELETED_MAX, IMAGE, Snapshot
from repl.core.model.snapshot_jobs import SnapshotResult
from repl.core.model.states import AGREED
from repl.core.snapshots.copy_state import Comparison, CopyStates, Damage
from repl.core.snapshots.dialogue import Dialogue
from repl.core.snapshots.keeper import Keeper
from repl.core.snapshots.listing import DAMAGED_MAX, LISTED_MAX, SnapshotListing, listing_from
from repl.core.snapshots.state import SnapshotState
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.urgent import Urgent
from repl.core.wire import Fields, Frame, PeerError, Type

#: The wait after a fetch that has failed, or a loss. It doubles, until a fetch or a connection.
RETRY_S = 5.0
RETRY_S_MAX = 3600.0
#: How long the peer may take for one answer.
ANSWER_S: Final = 60.0
#: The peer hears of the room in steps of this size.
ROOM_STEP_BYTES = 1 << 20
_NO_LISTING: Final = SnapshotListing()


class FetchAnswer(enum.IntEnum):
    """The `flags` of SNAPSHOT_DATA."""

    MORE = 0
    LAST = 1
    FAILED = 2


class Exchange:
    """This node's knowledge of its peer's snapshots, and what follows from it."""

    def __init__(
        self,
        volume: VolumeState,
        state: SnapshotState,
        sizes: GrowthState,
        keeper: Keeper,
        urgent: Urgent,
    ) -> None:
        self._volume = volume
        self._state = state
        self._sizes = sizes
        self._keeper = keeper
        self._urgent = urgent
        self.peer: Peer | None = next(iter(volume.peers.values()), None)
        self._with_peer = Dialogue()
        self._with_extra = Dialogue()
        #: The node id of the replica that has sent `theirs`, or 0.
        self._heard_from = 0
        #: The peer's last HELLO was from a release without snapshots.
        self.is_peer_old = False
        #: The ids of the snapshots that NBD clients have open here.
        self.in_use: tuple[int, ...] = ()
        #: What is known against this node's copy of each snapshot.
        self._copies = CopyStates()
        #: Whether the snapshot index has yet to doubt all snapshots.
        self._doubts_all = False
        #: The id of the last verify for which this node has checked its snapshots.
        self.checked = 0
        self._deleted: tuple[int, ...] = ()
        self._fetch = Procedure()
        #: The snapshot that is being fetched.
        self.fetched: Snapshot | None = None
        #: The number of the last SNAPSHOT_ASK. By number, who was asked and the awaited answer.
        self._asks = 0
        self._asked: dict[int, tuple[Peer, Awaited[SnapshotResult]]] = {}
        self._sends = 0
        self._retry_at_s, self._retry_s = 0.0, RETRY_S
        self._losses = 0
        self.needs_anchor = False

    # Queries.

    @property
    def theirs(self) -> SnapshotListing:
        """The last listing of the peer. It is current only while `is_current`."""
        return self._with_peer.listing

    @property
    def damaged(self) -> set[int]:
        """The ids of the snapshots whose copy on this node counts as damaged."""
        return self._copies.ids_where(lambda copy: copy.is_damaged)

    def is_doubted(self, snapshot_id: int) -> bool:
        """Return whether this node's copy needs a comparison, even if that is not stored yet."""
        return self._doubts_all or snapshot_id in self._keeper.index.doubted

    @property
    def is_expected(self) -> bool:
        """Whether a peer is connected that sends listings."""
        is_agreed = self.peer is not None and self.peer.phase in AGREED
        return is_agreed and self._state.keeps_snapshots and not self.is_peer_old

    @property
    def is_current(self) -> bool:
        """Whether `theirs` is from the present connection."""
        return self._with_peer.is_current(self.peer)

    def known(self, *, also_stale: bool = False) -> list[Snapshot]:
        """Return the named snapshots of this node, its peer and its follower, oldest first."""
        theirs = self.theirs.snapshots if self.is_current or also_stale else ()
        followers = self.of_follower
        held = (*followers.snapshots, *theirs, *self._keeper.index.snapshots)
        by_id = {each.id: each for each in held}
        gone = self.known_deleted()
        found = (each for each in by_id.values() if each.name and each.id not in gone)
        return sorted(found, key=lambda each: each.rank)

    def known_deleted(self) -> set[int]:
        """Return the ids that this node, its peer or its follower lists as deleted on purpose.

        The target of a rollback is left out, because it stays until the rollback has ended.
        """
        listed = {*self._deleted, *self.theirs.deleted, *self.of_follower.deleted}
        return listed - self._state.target_ids

    def find(self, name: str, *, also_stale: bool = False) -> Snapshot | None:
        known = self.known(also_stale=also_stale)
        return next((each for each in reversed(known) if each.name == name), None)

    def holders(self, snapshot_id: int) -> list[str]:
        """Return the nodes that are known to hold a snapshot now."""
        nodes = [self._volume.node] if self._keeper.index.find(snapshot_id) else []
        if self.is_current and any(each.id == snapshot_id for each in self.theirs.snapshots):
            assert self.peer is not None
            nodes.append(self.peer.name)
        if any(each.id == snapshot_id for each in self.of_third.snapshots):
            assert self._volume.third is not None
            nodes.append(self._volume.third.name)
        return sorted(nodes)

    def can_lend(self, source: Peer, snapshot_id: int) -> bool:
        """Return whether the peer or the follower can be asked for a range of a snapshot now."""
        if source is self.peer:
            return source.name in self.holders(snapshot_id)
        is_held = any(each.id == snapshot_id for each in self.of_follower.snapshots)
        return source is self._volume.third and is_held

    def suspect_holders(self, snapshot_id: int) -> list[str]:
        """Return those of `holders` whose copy is suspect."""
        volume = self._volume
        nodes = [volume.node] if snapshot_id in self._keeper.suspect_ids else []
        if self.peer is not None and self.is_current and snapshot_id in self.theirs.suspect:
            nodes.append(self.peer.name)
        if volume.third is not None and snapshot_id in self.of_third.suspect:
            nodes.append(volume.third.name)
        return sorted(nodes)

    def is_only_suspect(self, snapshot_id: int) -> bool:
        """Return whether a snapshot has copies, and each known one is suspect."""
        suspect = self.suspect_holders(snapshot_id)
        return bool(suspect) and suspect == self.holders(snapshot_id)

    @property
    def of_third(self) -> SnapshotListing:
        """The listing that the third replica has sent on its present connection, or none."""
        listing = self.of_extra if self._volume.third is not None else None
        return listing or _NO_LISTING

    @property
    def of_follower(self) -> SnapshotListing:
        """`of_third` while that replica is in sync, and so can supply its snapshots."""
        third = self._volume.third
        return self.of_third if third is not None and third.is_established else _NO_LISTING

    def _listing_of(self, source: Peer) -> SnapshotListing:
        """Return what the peer or the follower offers for a fetch."""
        return self.theirs if source is self.peer else self.of_follower

    def _dialogue_with(self, peer: Peer) -> Dialogue:
        return self._with_extra if peer.is_extra else self._with_peer

    def room_bytes_of(self, peer: Peer) -> int:
        """Return the space for snapshots that the peer or the extra node has reported last."""
        return self._dialogue_with(peer).room_bytes

    @property
    def of_extra(self) -> SnapshotListing | None:
        """The listing that the extra node has sent on its present connection."""
        dialogue = self._with_extra
        return dialogue.listing if dialogue.is_current(self._volume.extra) else None

    def lacking_on_newcomer(self) -> list[str]:
        """Return the names of the snapshots that a newcomer needs before the peer may leave."""
        listing, doubted = self.of_extra or SnapshotListing(), self._keeper.index.doubted
        # A doubted copy will do only where this node has no better one to give.
        held = {each.id for each in listing.snapshots} - {*listing.doubted}.difference(doubted)
        # It cannot fetch a suspect copy, and that stays when the peer leaves.
        held.update(self._keeper.suspect_ids)
        return [each.name for each in self.known() if each.id not in held - self._undecided()]

    def _undecided(self) -> set[int]:
        """Return the ids of the doubted snapshots of which the peer may have the right copy."""
        if not self.is_current:
            return set()
        theirs = {each.id for each in self.theirs.snapshots}
        unequal = self._copies.ids_where(lambda copy: copy.comparison is Comparison.UNEQUAL)
        incomparable = unequal.intersection(self.theirs.doubted)
        return theirs.intersection(self._keeper.index.doubted) - incomparable

    @property
    def is_replacing(self) -> bool:
        """Whether the peer's snapshots are about to replace damaged ones, or are doing so."""
        is_undoubted = not self.damaged <= set(self._keeper.index.doubted)
        is_wanted = (self._comparable() or self._wanted()) is not None
        is_due = is_undoubted or self._fetch.is_running or is_wanted
        return bool(self.damaged) and is_due

    def next_order(self) -> int:
        # A bookmark counts too, because only an older one's changes are offered to a client.
        index = self._keeper.index
        marked = (each.snapshot for each in index.bookmarks)
        everything = (*self.theirs.snapshots, *self.of_third.snapshots, *index.snapshots, *marked)
        last_known = max((each.order for each in everything), default=0)
        # An absent replica may return with older snapshots. Only the time can rank those first.
        return max(last_known + 1, self._volume.wall_clock_s)

    # Inputs.

    def delete(self, snapshot_id: int) -> None:
        """Drop a snapshot here, and on the peer as soon as that hears of it."""
        self._remember_deleted((snapshot_id,))

    def _remember_deleted(self, ids: tuple[int, ...]) -> None:
        self._deleted = tuple(dict.fromkeys((*self._deleted, *ids)))[-DELETED_MAX:]

    def on_damage(self, snapshot_id: int, error: str, *, replaces: bool = True) -> None:
        """Record that a snapshot is damaged. With `replaces`, the peer's takes its place."""
        snapshot = self._keeper.index.find(snapshot_id)
        before = self._copies[snapshot_id]
        if snapshot is None and not before.is_damaged:
            return
        self._copies[snapshot_id] = before.after_damage(replaces=replaces)
        if snapshot is not None and not before.is_damaged:
            self._volume.emit("SNAPSHOT_DAMAGED", name=snapshot.name or snapshot.kind, error=error)
            self._volume.outbox.changed = True

    def replace_damaged(self) -> None:
        """Have the peer's snapshots replace all that are damaged here."""
        self._copies.on_heal()
        self.retry_now()

    def on_handshake_agreed(self, peer: Peer) -> None:
        assert peer.their_hello is not None
        self._asked = {key: asked for key, asked in self._asked.items() if asked[0] is not peer}
        self.is_peer_old = not peer.their_hello.snapshots
        self.retry_now()
        self._forget_other_replica(peer)
        if self._volume.record.fresh:
            # A newcomer's snapshots may share blocks that a repair has changed since their fetch.
            self._doubts_all = True

    def _forget_other_replica(self, peer: Peer) -> None:
        """Report the snapshots that only a replica held which the peer has replaced."""
        if self._heard_from not in (0, peer.node_id):
            index = self._keeper.index
            for each in self.known(also_stale=True):
                if index.find(each.id) is None and each.kind != BACKUP:
                    self._keeper.on_lost_elsewhere(each)
            self._with_peer.listing = replace(self.theirs, snapshots=())
            self._heard_from = 0

    def on_peer_changed(self, peer: Peer) -> None:
        """Keep the snapshots alike with another node from now on."""
        if self._volume.third is None:
            self._forget_other_replica(peer)
        self._remember_deleted(self.theirs.deleted)
        self.peer = peer
        self.is_peer_old = False
        self._with_peer.take_over(self._with_extra, peer)
        self._heard_from = peer.node_id if self.is_current else 0

    def retry_now(self) -> None:
        """End the wait after a failed fetch, because its cause may be gone."""
        self._retry_at_s, self._retry_s = 0.0, RETRY_S

    def on_listing(self, peer: Peer, body: dict[str, Any]) -> None:
        """Handle SNAPSHOTS. Raises `PeerError`."""
        dialogue = self._dialogue_with(peer)
        dialogue.room_bytes = Fields("SNAPSHOTS", body).number("room_bytes")
        if "snapshots" not in body or peer.phase not in AGREED:
            return
        dialogue.hear(peer, listing_from(body))
        if not peer.is_extra:
            self._heard_from = peer.node_id
            self._volume.outbox.changed = True
        self._relay_deletions()

    def _relay_deletions(self) -> None:
        """Pass deletions on between the peer and the third replica, which are not connected.

        This node need not hold the snapshot, so dropping its own copy would not always do that.
        """
        third = self.of_third
        held_by_pair = {each.id for each in (*self._keeper.index.snapshots, *self.theirs.snapshots)}
        held_by_third = {each.id for each in third.snapshots}
        for_pair = [each for each in third.deleted if each in held_by_pair]
        for_third = [each for each in self.theirs.deleted if each in held_by_third]
        self._remember_deleted((*for_pair, *for_third))

    def on_ask(self, peer: Peer, number: int, cursor: int, fields: Fields) -> None:
        """Handle SNAPSHOT_ASK: send the next blocks of a snapshot, their sum, or one range."""
        ids = fields.number("id"), fields.number("base")
        index = self._keeper.index
        # Only a node without any copy asks for a doubted one. A newcomer waits for a better one.
        unfit = {ids[1], *(self._undecided() if peer.is_extra else ())}
        is_held = all(map(index.find, ids)) and not unfit.intersection(ids, index.doubted)

        bytes_max = min(wire.PAYLOAD_BYTES_MAX, self._volume.link_load.piece_bytes(peer.name))
        work: jobs.Send | jobs.Lend | jobs.Sum = jobs.Send(*ids, cursor, bytes_max)
        if fields.has("sum_against"):
            work = self._sum_job(ids[0], fields.number("sum_against"), cursor)
            is_held = bool(index.find(ids[0])) and work.base_id not in index.doubted
        if fields.has("length"):
            work = jobs.Lend(ids[0], cursor, fields.number("length"))
            # The other blocks of a damaged copy have checksums. A doubted one may be wrong.
            is_sure = ids[0] not in index.doubted or self._copies[ids[0]].has_bad_blocks
            is_held = bool(index.find(ids[0])) and work.length <= wire.PAYLOAD_BYTES_MAX
            is_held &= is_sure

        def read_again_if_unchecked(result: SnapshotResult) -> None:
            spans = () if result.error else result.unsaved
            covers = [c for span in spans for c in self._volume.coverage.covers_of_unsaved(*span)]
            if covers and not isinstance(work, jobs.Sum):
                self._keeper.submit(replace(work, covers=tuple(covers)), read)
            else:
                read(result)

        def read(result: SnapshotResult) -> None:
            self._sends -= 1
            # This is judged after the read, because the replica may have failed meanwhile.
            if ids[0] in self._keeper.suspect_ids and not isinstance(work, jobs.Sum):
                result = SnapshotResult(error="suspect")
            if result.error and result.unsaved:
                self._urgent.fetch(list(result.unsaved), lambda _fetched: None)  # that lists it
            if result.is_damaged:
                self.on_damage(ids[0], result.error)
            for damage in result.damaged:
                self.on_damage(*damage)
            flags = FetchAnswer.MORE if result.cursor is not None else FetchAnswer.LAST
            flags = FetchAnswer.FAILED if result.error else flags
            if peer.connection_number == connection:
                peer.send(
                    Type.SNAPSHOT_DATA, number, result.cursor or 0, 0, int(flags), result.payload
                )

        connection = peer.connection_number
        self._sends += 1
        if is_held and self._sends <= 4:
            self._keeper.submit(work, read_again_if_unchecked)
        else:
            read(SnapshotResult(error="not held"))

    def ask(self, peer: Peer, cursor: int, body: dict[str, int]) -> Awaited[SnapshotResult]:
        """Send SNAPSHOT_ASK. The answer never comes if the connection ends."""
        answer: Awaited[SnapshotResult] = Awaited()
        self._asks += 1
        self._asked[self._asks] = (peer, answer)
        peer.send(Type.SNAPSHOT_ASK, self._asks, cursor, source=wire.encode_body(body))
        return answer

    def on_data(self, frame: Frame) -> None:
        """Handle SNAPSHOT_DATA. Raises `PeerError`."""
        _kind, number, cursor, _length, _generation, flags, payload = frame
        if number > self._asks or flags > FetchAnswer.FAILED:
            raise PeerError("SNAPSHOT_DATA: it answers no request")
        if number in self._asked:
            _peer, answer = self._asked.pop(number)
            data = bytes(payload)  # type: ignore[call-overload]
            error, is_last = (
                "failed" if flags == FetchAnswer.FAILED else "",
                flags == FetchAnswer.LAST,
            )
            answer.set(
                SnapshotResult(error=error, payload=data, cursor=None if is_last else cursor)
            )

    # Each turn in which something may have changed.

    def poll(self, *, is_cutting: bool) -> None:
        """Edit the snapshot index, go on fetching, and tell the peer.

        is_cutting: the two indexes may differ only because one node is still storing a cut.
        """
        keeper = self._keeper
        if keeper.losses != self._losses:
            self._losses = keeper.losses
            self._wait()
        self._fetch.advance()
        if keeper.is_loading:
            return
        if keeper.has_lost_to_fault and self._holds_all():
            keeper.has_lost_to_fault = False
            self._volume.outbox.changed = True
        if not keeper.is_busy and not is_cutting:
            self._doubts_all &= keeper.has_area
            self._start_fetch()
            self._edit()
        self._tell()

    def _holds_all(self) -> bool:
        """Return whether each other replica has listed its snapshots, and this node has them."""
        third = self._volume.third
        is_third_heard = third is None or (third.is_established and self.of_extra is not None)
        is_heard = self.is_current and is_third_heard
        return is_heard and all(self._keeper.index.find(each.id) for each in self.known())

    def _edit(self) -> None:
        volume, keeper, index = self._volume, self._keeper, self._keeper.index
        if not set(index.deleted) <= set(self._deleted) and len(self._deleted) < DELETED_MAX:
            self._deleted, newer = index.deleted, self._deleted
            self._remember_deleted(newer)
        held = {each.id for each in index.snapshots}
        self._copies.prune(held, index.doubted)
        if held <= set(index.doubted) and not self._fetch.is_running:
            self._doubts_all = False
        if not (keeper.has_area and keeper.may_edit):
            return
        deleted, unnamed = {*self._deleted, *self.theirs.deleted}, {self._state.image_id}
        is_fetched = self.is_current and (keeper.is_fetching or self.theirs.is_fetching)
        if is_fetched or (self.of_extra is not None and self.of_extra.is_fetching):
            anchors = [each.id for each in index.snapshots if each.kind == ANCHOR]
            unnamed.update(anchors[-1:])
        dropped = [
            each
            for each in index.snapshots
            if (each.id in deleted or not (each.name or each.id in unnamed))
            and each.id not in self._state.target_ids
        ]
        target_id = volume.record.generation.rollback_to if volume.record.lineage else 0
        assert all(each.id != target_id for each in dropped), "rollback rule: its target is dropped"
        # The peer tells of a deletion before it has stored it, so a crash can make it forget.
        self._remember_deleted(tuple(each.id for each in dropped if each.id in deleted))
        to_replace = self._copies.ids_where(lambda copy: copy.damage is Damage.TO_REPLACE)
        suspect = held if self._doubts_all else to_replace
        doubted = suspect.difference(index.doubted)
        renamed = self._renamed(self.theirs, deleted) or self._renamed(self.of_follower, deleted)
        if not (dropped or doubted or renamed or self._deleted != index.deleted):
            return
        if volume.failed and self._deleted == index.deleted:
            return  # the area may be on the disk that has failed, so only a deletion touches it

        def edited(result: SnapshotResult) -> None:
            for each in () if result.error else dropped:
                if each.name:
                    volume.emit("SNAPSHOT_DELETED", name=each.name)
            for each, name in () if result.error else renamed:
                volume.emit("SNAPSHOT_RENAMED", name=name, before=each.name)

        ids, names = frozenset(e.id for e in dropped), tuple((e.id, name) for e, name in renamed)
        keeper.submit(jobs.Edit(ids, frozenset(doubted), self._deleted, names), edited)

    def _renamed(self, other: SnapshotListing, deleted: set[int]) -> list[tuple[Snapshot, str]]:
        """Return new names for this node's snapshots. Of two with one name, the newer keeps it."""
        theirs = {e.name: e for e in other.snapshots if e.name and e.id not in deleted}
        renamed = []
        for mine in self._keeper.index.snapshots:
            name = f"{mine.name[:55]}.{mine.id & 0xFFFFFFFF:08x}"
            rival, twin = theirs.get(mine.name, mine), theirs.get(name)
            is_older = (mine.made_at_s, mine.id) < (rival.made_at_s, rival.id)
            if is_older or (twin is not None and twin.id == mine.id and name != mine.name):
                renamed.append((mine, name))
        return renamed

    def _tell(self) -> None:
        extra = self._volume.extra
        if self.peer is not None and self.is_expected:
            self._tell_one(self.peer, self._with_peer)
        if extra is not None and extra.mirroring and self._state.keeps_snapshots:
            self._tell_one(extra, self._with_extra)

    def _tell_one(self, peer: Peer, dialogue: Dialogue) -> None:
        keeper, index = self._keeper, self._keeper.index
        all_ids = tuple(each.id for each in index.snapshots)
        doubts_all = self._doubts_all or self._volume.record.everything_suspect
        doubted = (all_ids if doubts_all else index.doubted)[-LISTED_MAX:]
        mine = SnapshotListing(
            self._offered(),
            doubted,
            self._deleted,
            self.in_use,
            keeper.is_fetching,
            self.needs_anchor,
            peer.is_extra and peer is not self._volume.third,
            tuple(sorted(self.damaged))[-DAMAGED_MAX:],
            self.checked,
            self._damaged_beside(peer),
            keeper.suspect_ids,
        )
        room_bytes = max(0, keeper.limit_bytes - keeper.holdings.used_bytes)
        room_bytes -= room_bytes % ROOM_STEP_BYTES
        dialogue.tell(peer, mine, room_bytes)

    def _offered(self) -> tuple[Snapshot, ...]:
        """Return the snapshots to list. An image is among them only as the target of a rollback.

        It is listed as an anchor, because every release refuses a listing that has an image.
        """
        keeper = self._keeper
        return tuple(
            replace(each, kind=ANCHOR) if each.kind == IMAGE else each
            for each in keeper.index.snapshots
            if each.kind != IMAGE or each.id == keeper.pinned_id
        )[-LISTED_MAX:]

    def _damaged_beside(self, receiver: Peer) -> tuple[int, ...]:
        """Return the damaged snapshots of the other receiver, to which this one has no link."""
        if self._volume.third is None or not self._volume.is_primary:
            return ()
        if receiver is not self._volume.third:
            return self.of_third.damaged
        return self.theirs.damaged if self.is_current else ()

    @property
    def damaged_on_third(self) -> tuple[int, ...]:
        """The ids of the third replica's damaged snapshots, by its own word or the primary's."""
        if self._volume.third is None:
            return ()
        return self.of_third.damaged or (self.theirs.damaged_on_third if self.is_current else ())

    # Fetching.

    def _start_fetch(self) -> None:
        if self._fetch.is_running or self._doubts_all:
            return
        keeper = self._keeper
        doubted = self._comparable()
        work = (self.peer, doubted) if self.peer and doubted else self._wanted()
        keeper.is_fetching = work is not None
        self.needs_anchor = False
        if work is None:
            return
        source, wanted = work
        unfit = {*keeper.index.doubted, *self._listing_of(source).doubted, *self.damaged}
        for base in self._clean(source, keeper.index.snapshots):
            is_newer = base.rank > wanted.rank and base.size_bytes >= wanted.size_bytes
            if is_newer and base.id not in unfit and self._is_offered(source, base):
                steps = self._compare if doubted else self._copy
                self._fetch.start(steps(source, wanted, base))
                self._fetch.advance()
                return
        self.needs_anchor = True

    def _clean(self, source: Peer, snapshots: tuple[Snapshot, ...]) -> list[Snapshot]:
        """Return those that are not deleted, and whose copy on the source is worth having.

        One that the source doubts is better than none or a damaged one, unless it is damaged too.
        The source sends no suspect one.
        """
        theirs = self._listing_of(source)
        index = self._keeper.index
        bad = self._copies.ids_where(lambda copy: copy.has_bad_blocks)
        usable = {each.id for each in index.snapshots} - bad
        poor = {each for each in theirs.doubted if each in theirs.damaged or each in usable}
        deleted = {*self._deleted, *self.theirs.deleted, *theirs.deleted}
        unwanted = poor.union(theirs.suspect) | deleted - {self._keeper.pinned_id}
        return [each for each in snapshots if each.id not in unwanted]

    def _is_offered(self, source: Peer, snapshot: Snapshot) -> bool:
        return any(each.id == snapshot.id for each in self._listing_of(source).snapshots)

    def _may_fetch(self) -> bool:
        volume, keeper = self._volume, self._keeper
        if self.peer is None or not self.is_current:
            return False
        if not (self.peer.is_established or self.theirs.is_for_newcomer):
            return False
        is_sick = volume.record.everything_suspect or keeper.is_stuck
        is_able = bool(keeper.bytes_max) and not is_sick
        return is_able and volume.now >= self._retry_at_s

    def _comparable(self) -> Snapshot | None:
        """Return the newest doubted snapshot that the peer holds, unless this copy is damaged."""
        index = self._keeper.index
        if not (index.doubted and self._may_fetch()):
            return None
        left_out = self._copies.ids_where(lambda copy: not copy.is_comparable)
        ids = set(index.doubted).difference(left_out, self._deleted, self.theirs.deleted)
        found = (each for each in reversed(index.snapshots) if each.id in ids and each.name)
        offered = {each.id for each in self.theirs.snapshots}
        return next((each for each in found if each.id in offered), None)

    def _compare(self, peer: Peer, snapshot: Snapshot, base: Snapshot) -> Steps:
        """End the doubt if the peer's copy is equal. Otherwise a fetch replaces this one."""
        keeper = self._keeper
        connection = peer.connection_number

        def is_pointless() -> bool:
            both = (snapshot, base)
            is_held = all(keeper.index.find(e.id) and self._is_offered(peer, e) for e in both)
            is_cut_off = peer is not self.peer or peer.connection_number != connection
            return is_cut_off or not is_held or self._volume.record.everything_suspect

        difference: Awaited[int] = Awaited()
        yield from self._sum_both(peer, snapshot, base, is_pointless, difference)
        # The snapshot index must not change between a cut and its commit.
        yield lambda: not keeper.is_busy
        if is_pointless():
            return
        theirs, hello = self.theirs, peer.their_hello
        if difference() and not difference.value:
            self._copies[snapshot.id] = self._copies[snapshot.id].after_match()
            edited: Awaited[SnapshotResult] = Awaited()
            none, trusted = frozenset[int](), frozenset({snapshot.id})
            keeper.submit(jobs.Edit(none, none, keeper.index.deleted, (), trusted), edited.set)
            yield edited
            if edited.value.error:
                self._wait()
        elif difference() and snapshot.id in theirs.doubted:
            self.on_damage(snapshot.id, peer.reason("copies-differ").why, replaces=False)
            self._copies[snapshot.id] = self._copies[snapshot.id].after_dispute()
        elif difference() and self._is_superseded(snapshot.id):
            # The resync may have filled the area, so this copy goes before the good one comes.
            dropped: Awaited[SnapshotResult] = Awaited()
            edit = jobs.Edit(frozenset({snapshot.id}), frozenset(), keeper.index.deleted, ())
            keeper.submit(edit, dropped.set)
            yield dropped
            if dropped.value.error:
                self._wait()
        elif (
            snapshot.id in theirs.doubted
            and snapshot.id not in theirs.damaged
            and hello
            and hello.saves
        ):
            # A copy that has turned out damaged is not compared again, so the others need not wait.
            if self._copies[snapshot.id].is_comparable:
                self._wait()
        else:
            self._copies[snapshot.id] = self._copies[snapshot.id].after_mismatch()

    def _is_superseded(self, snapshot_id: int) -> bool:
        """Return whether this node's copy is suspect, and the peer trusts its own."""
        keeper = self._keeper
        is_good = snapshot_id not in (*self.theirs.doubted, *self.theirs.damaged)
        return is_good and snapshot_id in keeper.suspect_ids and snapshot_id != keeper.pinned_id

    def _sum_both(
        self,
        peer: Peer,
        snapshot: Snapshot,
        base: Snapshot,
        is_over: Callable[[], bool],
        total: Awaited[int],
    ) -> Steps:
        """Set `total` to the XOR of both nodes' sums, unless a step fails."""
        volume, difference = self._volume, 0
        # A release that does not know `sum_against` holds no snapshot 0, and so refuses.
        body = {"id": snapshot.id, "base": 0, "sum_against": base.id}
        for is_remote in (False, True):
            cursor: int | None = 0
            while cursor is not None:
                step = self.ask(peer, cursor, body) if is_remote else Awaited[SnapshotResult]()
                if not is_remote:
                    self._keeper.submit(self._sum_job(snapshot.id, base.id, cursor), step.set)
                until_s = volume.now + ANSWER_S
                yield lambda: step() or is_over() or volume.now > until_s  # noqa: B023
                for damage in step.value.damaged if step() else ():
                    self.on_damage(*damage)
                if is_over() or not step() or step.value.error:
                    return
                difference ^= int.from_bytes(step.value.payload)
                cursor = step.value.cursor
        total.set(difference)

    def _sum_job(self, snapshot_id: int, base_id: int, cursor: int) -> jobs.Sum:
        listed = union(self._volume.listed, self._volume.coverage.condemned.ranges)
        return jobs.Sum(snapshot_id, base_id, cursor, listed)

    def _wanted(self) -> tuple[Peer, Snapshot] | None:
        """Return the node to fetch from next, and the snapshot. The peer comes first."""
        if not self._may_fetch():
            return None
        for source in (self.peer, self._volume.third):
            if source is not None and (snapshot := self._wanted_from(source)) is not None:
                return source, snapshot
        return None

    def _wanted_from(self, source: Peer) -> Snapshot | None:
        """Return the snapshot to fetch next: the target of a rollback, or else the newest."""
        keeper, index = self._keeper, self._keeper.index
        ids = {each.name: each.id for each in index.snapshots if each.name}
        # A nameless target is another node's image. Only the node that rolls back has a use for it.
        needed_id = keeper.pinned_id if self._volume.is_primary else 0
        good = {each.id for each in index.snapshots} - set(index.doubted)
        wanted = [
            each
            for each in self._clean(source, self._listing_of(source).snapshots)
            if each.name or each.id == needed_id
            if each.id not in good and each.size_bytes <= self._sizes.served_bytes
            if ids.get(each.name, each.id) == each.id
        ]
        pinned = [each for each in wanted if each.id == keeper.pinned_id]
        has_room = not keeper.is_low and len(index.snapshots) < LISTED_MAX - 8
        return next(reversed(pinned or (wanted if has_room else [])), None)

    def _copy(self, source: Peer, snapshot: Snapshot, base: Snapshot) -> Steps:
        self.fetched, self._volume.outbox.changed = snapshot, True
        error: Awaited[str] = Awaited()
        yield from self._copy_blocks(source, snapshot, base, error)
        self.fetched, self._volume.outbox.changed = None, True
        name = snapshot.name or IMAGE
        if not error():
            self._copies[snapshot.id] = self._copies[snapshot.id].after_fetch()
            fetched = source.reason("SNAPSHOT_FETCHED", name=name)
            self._volume.emit("SNAPSHOT_FETCHED", fetched, name=name)
            self._retry_s = RETRY_S
            if all(self._keeper.index.find(each.id) for each in self.known()):
                self._keeper.forget_loss()
        elif error.value:
            self._volume.emit("SNAPSHOT_MISSED", name=name, error=error.value)
            self._wait()

    def _copy_blocks(
        self, peer: Peer, snapshot: Snapshot, base: Snapshot, error: Awaited[str]
    ) -> Steps:
        """Set `error` unless the snapshot is added. It is "" if the next attempt need not wait."""
        volume = self._volume
        connection, cursor, is_first = peer.connection_number, 0, True

        def is_pointless() -> bool:
            is_held = self._keeper.index.find(base.id) is not None and self._is_offered(peer, base)
            is_wanted = bool(self._clean(peer, (snapshot,))) and self._is_offered(peer, snapshot)
            is_cut_off = peer.connection_number != connection
            return is_cut_off or not (is_held and is_wanted) or volume.record.everything_suspect

        while not is_pointless():
            answer = self.ask(peer, cursor, {"id": snapshot.id, "base": base.id})
            until_s = volume.now + ANSWER_S
            yield lambda: answer() or is_pointless() or volume.now > until_s  # noqa: B023
            # The snapshot index must not change between a cut and its commit.
            yield lambda: not self._keeper.is_busy
            if is_pointless():
                break
            if not answer() or answer.value.error:
                error.set(peer.reason("snapshot-not-sent").why)
                return
            stored: Awaited[SnapshotResult] = Awaited()
            payload, cursor = answer.value.payload, answer.value.cursor or 0
            is_last = answer.value.cursor is None
            # The peer may have renamed it meanwhile.
            offered = self._listing_of(peer).snapshots
            name = next(each.name for each in offered if each.id == snapshot.id)
            work = jobs.Receive(replace(snapshot, name=name), base.id, payload, is_first, is_last)
            self._keeper.submit(work, stored.set)
            yield stored
            if stored.value.error:
                error.set(stored.value.error)
            if stored.value.error or is_last:
                return
            is_first = False
        error.set("")

    def _wait(self) -> None:
        self._retry_at_s = self._volume.now + self._retry_s
        self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
