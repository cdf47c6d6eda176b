"""The checks that a read waits for: that of a client, of a snapshot, or of a resync's source.

They run beside a verify, also while this node resyncs its peer. They use the peer's replica if it
can be asked within `peer_timeout_s`. Of three replicas, they use all that can be asked.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Span, blocks_of
from repl.core.model.verify_jobs import Fetched
from repl.core.state.volume_state import VolumeState
from repl.core.verify import pieces
from repl.core.verify.links import Link, Links
from repl.core.verify.pieces import Aim, PieceOutcome, Pieces
from repl.core.verify.requests import span_bytes
from repl.core.verify.suspicion import Conclusion


class Urgent:
    """The urgent checks of one volume."""

    def __init__(
        self,
        volume: VolumeState,
        links: Links,
        alone: Pieces,
        on_started: Callable[[], None],
        on_seen: Callable[[Seen], None],
    ) -> None:
        self._volume = volume
        self._links = links
        self._alone = alone
        self._on_started = on_started
        self._on_seen = on_seen
        #: The checks that wait for a term, or for the peer.
        self._postponed: list[Callable[[], None]] = []
        #: The peers for which a check has waited in vain, and that have not been back.
        self._missed: set[Link] = set()

    def tick(self) -> None:
        """Try the postponed checks again."""
        if self._missed:
            self._missed &= {link for link in self._links.all if _is_missing(link)}
        postponed, self._postponed = self._postponed, []
        for resume in postponed:
            resume()

    def mend(self, offset: int, length: int, then: Callable[[bool], None]) -> None:
        """Rewrite the blocks of a range that this node cannot read, from the peer.

        `then` learns whether all of the range can be read now. It may be called at once.
        """
        spans = self._pieces_of([(offset, length)])

        def check_next(outcome: PieceOutcome) -> None:
            if outcome.is_readable_here and spans:
                self._check(spans.pop(), Aim(), check_next, waits=False)
            else:
                then(outcome.is_readable_here)

        check_next(PieceOutcome(is_readable_here=True))

    def list_unreadable(self, offset: int, length: int, then: Callable[[], None]) -> None:
        """List as lost the blocks of a range that no replica can supply. `then` may run at once.

        Nothing is listed of a piece without any readable block, because the whole disk may be gone.
        Nor is a block that a member can still serve, if it takes over.
        """
        start, end = offset - offset % pieces.PIECE_BYTES, offset + length
        left = self._pieces_of([(start, end + -end % pieces.PIECE_BYTES - start)])

        def on_checked(outcome: PieceOutcome) -> None:
            seen = outcome.seen
            is_short = seen is not None and seen.end - seen.start < pieces.PIECE_BYTES
            if _has_readable_block(outcome) or not (seen and is_short and seen.start):
                conclude(outcome, outcome)
            else:
                # The volume's last piece may be a single block, which says nothing of the disk.
                before = seen.start - pieces.PIECE_BYTES, pieces.PIECE_BYTES
                self._check(before, Aim(), partial(conclude, outcome), waits=True)

        def conclude(outcome: PieceOutcome, of_disk: PieceOutcome) -> None:
            if outcome.seen is None or not _has_readable_block(of_disk):
                left.clear()
            else:
                # During a resync, the check says nothing of the other blocks' differences.
                for span in outcome.lost:
                    if not self._can_member_take_over(span):
                        self._on_seen(outcome.seen.within(span))
            check_next()

        def check_next() -> None:
            if left:
                self._check(left.pop(), Aim(), on_checked, waits=True)
            else:
                then()

        check_next()

    def _can_member_take_over(self, span: Span) -> bool:
        sources = [peer.source for peer in self._volume.members()]
        return any(source is not None and source.target_can_take_over(span) for source in sources)

    def fetch(
        self, spans: list[Span], then: Callable[[Fetched], None], *, is_for_client: bool = False
    ) -> None:
        """Get the current content of blocks that may be damaged here. `then` may run at once."""
        self._visit(spans, Aim(fetches=True, is_for_client=is_for_client), then)

    def heal(self, spans: list[Span], then: Callable[[list[Span]], None]) -> None:
        """Overwrite damaged blocks with the peer's. `then` gets those that are still damaged."""
        self._visit(spans, Aim(heals=True), lambda fetched: then(fetched.lost))

    def heal_for_write(self, spans: list[Span], then: Callable[[Fetched], None]) -> None:
        """Like `heal`, with the whole result."""
        self._visit(spans, Aim(heals=True), then)

    def heal_for_snapshots(self, spans: list[Span], then: Callable[[], None]) -> None:
        """Like `heal`. Where a disk is full, that node's snapshots save the good blocks instead."""
        self._visit(spans, Aim(heals=True, outlasts_full_disk=True), lambda _fetched: then())

    def suspect(
        self,
        span: Span,
        on_concluded: Callable[[Conclusion], None],
        then: Callable[[bool], None],
        *,
        is_pressing: bool,
        is_patient: bool,
    ) -> None:
        """Check a piece in which a read has met a mismatch, and heal it.

        `on_concluded` gets the result of each comparison: with three replicas there may be two.
        `then` learns whether the last of them has ended. It may be called at once.
        """
        aim = Aim(
            heals=True,
            on_concluded=on_concluded,
            is_pressing=is_pressing,
            is_patient=is_patient,
            is_for_client=True,
        )
        self._check(span, aim, lambda outcome: then(outcome.is_complete), waits=True)

    @property
    def supplier_ids(self) -> set[int]:
        """The other replicas that are in sync, and can be asked for a block."""
        pairs = (link.pair for link in self._links.all)
        return {e.peer.node_id for e in pairs if e.peer.is_established and e.peer_verifies}

    def _visit(self, spans: list[Span], aim: Aim, then: Callable[[Fetched], None]) -> None:
        left, fetched = self._pieces_of(spans), Fetched()

        def on_checked(outcome: PieceOutcome) -> None:
            seen = outcome.seen
            if not outcome.is_complete:
                fetched.is_interrupted = True
                left.clear()
            elif aim.heals and seen is not None:
                fetched.lost += seen.damaged[seen.node_ids[0]]
                fetched.unreadable += outcome.lost
            else:
                fetched.patches += outcome.patches
                fetched.lost += outcome.lost
            if seen is not None:
                self._on_seen(seen)
            check_next()

        def check_next() -> None:
            if left:
                self._check(left.pop(), aim, on_checked, waits=True)
            else:
                then(fetched)

        check_next()

    def _pieces_of(self, spans: list[Span]) -> list[Span]:
        """Return the pieces with the blocks of these spans, the first one last."""
        size_bytes = self._volume.size_bytes
        return [
            piece
            for offset, length in spans
            for piece in pieces.split(
                offset - offset % BLOCK_BYTES,
                min(offset + length + -(offset + length) % BLOCK_BYTES, size_bytes),
            )
        ][::-1]

    def _check(
        self, span: Span, aim: Aim, then: Callable[[PieceOutcome], None], *, waits: bool
    ) -> None:
        """Check one piece. With `waits`, outlast interruptions, and do without a missing peer."""
        until_s = self._volume.now + self._volume.timeouts.peer_timeout_s
        if self._links.third is not None and self._volume.is_primary:
            self._check_three(span, aim, then, until_s, waits=waits)
        else:
            self._check_with(self._links.peer, span, aim, then, until_s, waits=waits)

    def _check_three(
        self,
        span: Span,
        aim: Aim,
        then: Callable[[PieceOutcome], None],
        until_s: float,
        *,
        waits: bool,
    ) -> None:
        """Check all three replicas together if they are in sync, and else one after the other."""
        volume = self._volume
        checks = self._links.of_three

        def on_checked(outcome: PieceOutcome) -> None:
            self._list_unwritten(outcome)
            if outcome.is_complete:
                then(outcome)
            elif aim.is_pressing:
                self._check_alone(span, aim, then)
            elif not outcome.error and volume.now < until_s:
                self._postponed.append(attempt)
            else:
                self._check_in_turn(span, aim, then, until_s, waits=waits)

        def attempt() -> None:
            if checks.replicas.check_term():
                self._on_started()
                checks.check(span, aim, on_checked)
            else:
                self._check_in_turn(span, aim, then, until_s, waits=waits)

        attempt()

    def _check_in_turn(
        self,
        span: Span,
        aim: Aim,
        then: Callable[[PieceOutcome], None],
        until_s: float,
        *,
        waits: bool,
    ) -> None:
        """Check with a replica that is in sync first, and with the other if blocks still lack."""
        links = [e for e in self._links.all if e.pair.peer.is_named or e.pair.peer.source]
        links.sort(key=lambda link: not link.pair.peer.is_established)
        if aim.gives_up and len(links) == 2 and not links[0].pair.peer.is_established:
            self._heal_from_targets(links, span, aim, then, until_s)
            return

        def on_first(first: PieceOutcome) -> None:
            if len(links) < 2 or _is_supplied(first, aim):
                then(first)
                return
            if first.seen is not None and waits and (aim.heals or aim.fetches):
                self._on_seen(first.seen)

            def on_second(second: PieceOutcome) -> None:
                then(_together(first, second, aim))

            self._check_with(links[1], span, aim, on_second, until_s, waits=waits)

        link = links[0] if links else self._links.peer
        self._check_with(link, span, aim, on_first, until_s, waits=waits)

    def _heal_from_targets(
        self,
        links: list[Link],
        span: Span,
        aim: Aim,
        then: Callable[[PieceOutcome], None],
        until_s: float,
    ) -> None:
        """Heal a piece while neither other replica is in sync.

        A target lists a lost block as its own damage. So the first one is told of a loss only
        after the second has failed to supply the block too.
        """

        def on_first(first: PieceOutcome) -> None:
            if _is_supplied(first, aim):
                then(first)
                return
            if first.seen is not None:
                self._on_seen(first.seen.of_leader())
            self._check_with(links[1], span, aim, partial(on_second, first), until_s, waits=True)

        def on_second(first: PieceOutcome, second: PieceOutcome) -> None:
            if first.is_complete and second.seen is not None and not _is_supplied(second, aim):
                self._on_seen(second.seen)
                self._check_with(links[0], span, aim, then, until_s, waits=True)
            else:
                then(_together(first, second, aim))

        tentative = replace(aim, is_tentative=True)
        self._check_with(links[0], span, tentative, on_first, until_s, waits=True)

    def _check_with(
        self,
        link: Link | None,
        span: Span,
        aim: Aim,
        then: Callable[[PieceOutcome], None],
        until_s: float,
        *,
        waits: bool,
        is_last: bool = False,
    ) -> None:
        """Check this replica against one other, or alone if that cannot be asked in time.

        If this node has used up that time itself, a last check with the other replica follows.
        """
        volume = self._volume
        pair = None if link is None else link.pair

        def on_checked(outcome: PieceOutcome) -> None:
            self._list_unwritten(outcome)
            # The peer declines until it has stored a promotion. Ask again at the next tick.
            is_interrupted = outcome.is_declined or (waits and not outcome.is_complete)
            if is_interrupted and aim.is_pressing:
                self._check_alone(span, aim, then)
            elif is_interrupted and not outcome.error and volume.now < until_s:
                self._postponed.append(attempt)
            elif outcome.is_complete or not waits:
                then(outcome)
            elif link is None or _is_missing(link) or not outcome.is_held_up_here:
                check_alone()
            elif is_last:
                then(outcome)
            else:
                # A check alone would give up on blocks that the peer is ready to supply.
                self._postponed.append(check_last)

        def check_last() -> None:
            last_s = volume.now + volume.timeouts.peer_timeout_s
            self._check_with(link, span, aim, then, last_s, waits=waits, is_last=True)

        def attempt() -> None:
            if link is not None and link not in self._links.all:
                check_alone()  # the third replica has been removed
                return
            is_resyncing = pair is not None and pair.peer.source is not None
            is_away = pair is not None and pair.peer.is_named and pair.peer.their_hello is None
            may_come = pair is not None and (pair.peer_verifies or is_away) and volume.now < until_s
            is_awaited = may_come and (is_resyncing or volume.is_primary) if waits else is_resyncing
            is_awaited |= self._outwaits_change(link, aim)
            if link is not None and link.pair.check_term() and link.pair.is_leader:
                self._on_started()
                link.checks.check(span, aim, on_checked)
            elif is_awaited and not volume.failed and not self._does_without(link, aim):
                # A member reconnects, a resync starts or ends, or this node is being promoted.
                self._postponed.append(attempt)
            else:
                if link is not None and _is_missing(link) and volume.now >= until_s:
                    self._missed.add(link)
                check_alone()

        def check_alone() -> None:
            # A resync must not leave a block out before its target has been asked, and told.
            needs_peer = aim.gives_up and pair is not None and pair.is_resync_with_digests
            if waits and not needs_peer:
                self._check_alone(span, aim, then)
            else:
                then(PieceOutcome())

        attempt()

    def _check_alone(self, span: Span, aim: Aim, then: Callable[[PieceOutcome], None]) -> None:
        if self._alone.replicas.check_term():
            self._on_started()
            self._alone.check(span, aim, then)
        else:
            then(PieceOutcome())

    def _list_unwritten(self, outcome: PieceOutcome) -> None:
        """List the damage that a check has found before a write of its own has failed."""
        if outcome.error and outcome.seen is not None and any(outcome.seen.damaged.values()):
            self._on_seen(outcome.seen)

    def _outwaits_change(self, link: Link | None, aim: Aim) -> bool:
        """Return whether a read's check waits for this primary's change, however long that takes.

        No other check may, because a snapshot's save can wait for it, and the change for the save.
        """
        volume = self._volume
        if link is None or _is_missing(link) or not aim.is_for_client or aim.is_pressing:
            return False
        return volume.is_primary and (volume.is_changing_generation or volume.is_changing_role)

    def _does_without(self, link: Link | None, aim: Aim) -> bool:
        """Return whether a check does not wait for a missing peer, as after an earlier one has.

        Such a peer can stay away for days, and one read may need hundreds of checks.
        """
        if link is None or not _is_missing(link):
            return False
        return link in self._missed or aim.is_pressing


def _is_missing(link: Link) -> bool:
    """Return whether a peer is neither in sync nor being resynced."""
    peer = link.pair.peer
    return not peer.is_established and peer.source is None


def _is_supplied(outcome: PieceOutcome, aim: Aim) -> bool:
    """Return whether a check has left nothing that a further replica could supply."""
    is_mended = outcome.is_readable_here or aim.fetches
    return outcome.is_complete and is_mended and not outcome.lost


def _together(first: PieceOutcome, second: PieceOutcome, aim: Aim) -> PieceOutcome:
    """Return the result of two checks of one piece, with different replicas."""
    if aim.fetches and first.is_complete and second.is_complete:
        lost = blocks_of(first.lost) & blocks_of(second.lost)
        ends = {at: sum(span) for span in second.lost for at in blocks_of([span])}
        second.lost = [(at, min(BLOCK_BYTES, ends[at] - at)) for at in sorted(lost)]
        second.patches = first.patches + second.patches
    # No block counts as lost before both replicas have answered.
    return second if first.is_complete or _is_supplied(second, aim) else first


def _has_readable_block(outcome: PieceOutcome) -> bool:
    seen = outcome.seen
    return seen is not None and span_bytes(outcome.lost) < seen.end - seen.start
