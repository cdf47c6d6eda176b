"""The exact comparison of a small piece of the volume, and the copying of its blocks.

A piece is reserved first. The reservation is granted when all earlier writes to it are applied on
both replicas, and later writes wait for it. So both replicas stand still there: a block that
differs is a real difference, and a copy holds every acknowledged write. `overtaking.py` has the
rule for writes that wait for a resync.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from repl.core.model.condemned import spans_within
from repl.core.model.coverage import mask_of, spans_of
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.liveness import SYNC_TIMEOUT_FACTOR
from repl.core.model.verify_jobs import Fail, VerifyResult
from repl.core.replication.range_locks import Reservation
from repl.core.replication.writes import ClientWrites
from repl.core.verify import suspicion
from repl.core.verify.proof import (
    UnitProof,
    beyond_doubt,
    judge,
    only_condemned,
    stored_form,
    unrefuted,
)
from repl.core.verify.replicas import Replicas
from repl.core.verify.requests import (
    PIECE_BYTES_MAX,
    Then,
    VerifyRequest,
    VerifyStep,
    can_condemn,
    condemned_in,
    digested_in,
    span_bytes,
)

PIECE_BYTES = PIECE_BYTES_MAX


@dataclass(frozen=True, slots=True)
class Aim:
    """What a check does beyond comparing, and rewriting the blocks that a replica cannot read."""

    #: Copy the blocks that differ from this node's replica, and accept its content as right.
    source_id: int = 0
    #: Overwrite the blocks that are proven to be damaged, if the other replica's are proven good.
    heals: bool = False
    #: Change nothing. Get from the peer the blocks that this replica must not serve.
    fetches: bool = False
    #: A further replica is asked next, so no block is given up yet.
    is_tentative: bool = False
    #: For a read's mismatch: heal, and change nothing else. It gets the result, not `seen`.
    on_concluded: Callable[[suspicion.Conclusion], None] | None = None
    #: If a member is disconnected or does not answer, examine this replica alone at once.
    is_pressing: bool = False
    #: No result counts without the late peer, so an early end would only begin the check anew.
    is_patient: bool = False
    #: Only a client's read waits for the check.
    is_for_client: bool = False
    #: A replica's full disk does not end the check, so that the snapshots get every good block.
    outlasts_full_disk: bool = False

    @property
    def gives_up(self) -> bool:
        """Whether a resync's target is told of the blocks that stay damaged."""
        return self.heals and self.on_concluded is None


@dataclass(slots=True)
class PieceOutcome:
    """What the check of a piece has found and done."""

    #: False if it was interrupted. Only the next two fields, `repaired_bytes` and `error` count
    #: then. With an `error`, so does `seen`.
    is_complete: bool = False
    #: A node declined a request of the check, for example because it is changing its role.
    is_declined: bool = False
    #: Its term ended while it waited for its reservation or for this node's disk, and for no peer.
    is_held_up_here: bool = False
    #: None if a fetch has met a difference without a proof, which must stay listed as it is.
    seen: Seen | None = None
    #: For `Aim.fetches`: (offset, data) from the peer.
    patches: list[tuple[int, bytes]] = field(default_factory=list)
    #: The blocks that this replica must not serve, and that no fetch or heal has supplied.
    lost: list[Span] = field(default_factory=list)
    is_readable_here: bool = False
    repaired_bytes: int = 0
    #: Why a block could not be written.
    error: str = ""


class Pieces:
    """The checks of pieces that are in flight on the leader. Three replicas need another `kind`."""

    def __init__(
        self, replicas: Replicas, writes: ClientWrites, kind: type[Check] | None = None
    ) -> None:
        self.replicas = replicas
        self._kind = kind or _Check
        self._writes = writes
        self._volume = replicas.volume
        #: Each check, and when it began.
        self._checks: dict[Check, float] = {}

    def __len__(self) -> int:
        return len(self._checks)

    @property
    def reservations(self) -> list[Reservation]:
        """The reservations of the checks, oldest first, whether granted or not."""
        return [check.reservation for check in self._checks]

    def check(self, span: Span, aim: Aim, then: Callable[[PieceOutcome], None]) -> None:
        """Compare a piece, and call `then` when the aim is reached or the check is interrupted."""

        def end(outcome: PieceOutcome) -> None:
            del self._checks[check]
            # The writes behind the reservation must not miss any damage. `then` lists what its
            # caller has asked for, but an interruption or another aim may leave more.
            then(outcome)
            for seen in check.healable:
                self.replicas.replica.on_seen(seen)
            self._writes.locks.release(check.reservation)

        check = self._kind(self.replicas, span, aim, end)
        self._checks[check] = self._volume.now
        self._writes.locks.reserve(check.reservation)

    def abort(self) -> None:
        """End all checks, because the term has ended."""
        checks = list(self._checks)
        for check in checks:
            check.is_over = True  # releasing one reservation may grant the next
            span = check.reservation.offset, check.reservation.length
            check.outcome.is_held_up_here = span not in self.replicas.left_unanswered
        for check in checks:
            check.end(check.outcome)

    def tick(self) -> None:
        """End the term if clients may have waited for a reservation as long as for a lost peer.

        A disk can take many seconds to give up on a bad sector, so a check that holds no write back
        gets as long as a sync.
        """
        volume = self._volume
        held_s = volume.now - min(self._checks.values(), default=volume.now)
        # A write that waits for a result gains from the end of a check only if a peer is late.
        awaits_peer = self._writes.heals.awaits_check and bool(self.replicas.unanswered)
        is_patient = any(check.is_patient for check in self._checks)
        holds_a_write = self._writes.locks.has_blocked_write or (awaits_peer and not is_patient)
        if is_patient and not holds_a_write:
            # A heal takes several answers, and those of other checks may come first.
            held_s = min(held_s, self.replicas.silent_s)
        factor = 1 if holds_a_write else SYNC_TIMEOUT_FACTOR
        if held_s > factor * volume.timeouts.peer_timeout_s:
            self.replicas.end_term()


class Check:
    """The check of one piece. It begins when its reservation is granted."""

    def __init__(
        self, replicas: Replicas, span: Span, aim: Aim, end: Callable[[PieceOutcome], None]
    ) -> None:
        self._replicas = replicas
        self._offset, self._length = span
        self._aim = aim
        self.end = end
        self.outcome = PieceOutcome()
        self.is_over = False
        #: The damage in the last comparison of which another replica had a good copy.
        self.healable: list[Seen] = []
        #: The blocks for which `Aim.source_id` holds. None until the first comparison.
        self._ordered: int | None = None
        #: Whether damage that the operator keeps gets new digests.
        self._has_accepted = False
        #: Describes the last comparison.
        self._last_seen: Callable[[], Seen | None] = lambda: None
        self.reservation = Reservation(self._offset, self._length, self._compare)

    @property
    def is_patient(self) -> bool:
        """See `Aim.is_patient`."""
        return self._aim.is_patient

    def _compare(self) -> None:
        """Have the replicas examine the piece, and act on their answers."""
        raise NotImplementedError

    def _request(self, step: VerifyStep, detail: int, data: bytes = b"") -> VerifyRequest:
        return VerifyRequest(step, self._offset, self._length, detail, data)

    def _examination(self) -> VerifyRequest:
        knows_digests = self._replicas.replica.state.knows_digests
        step = VerifyStep.EXAMINE if knows_digests else VerifyStep.DIGEST
        return self._request(step, BLOCK_BYTES)

    def _spans(self, mask: int) -> list[Span]:
        return spans_of(self._offset, self._length, mask)

    def _sentence(
        self, answer: VerifyResult, *, damaged: int, unreadable: int, wrong: int, accepted: int
    ) -> VerifyRequest | None:
        """Return the request that makes a replica's condemned blocks fit a diagnosis, if any."""
        before = condemned_in(answer)
        after = (before & (damaged | unreadable) | wrong & damaged) & ~accepted
        return None if after == before else self._request(VerifyStep.CONDEMN, after)

    def _unprotected(self, answer: VerifyResult, *, good: int, undoubted: int) -> int:
        """Return the blocks whose damage only the digests of other replicas can prove.

        Without its peers, this replica could not tell them from data. It may never store a digest,
        and a heal may be interrupted.

        good: the blocks that another replica can supply.
        undoubted: `beyond_doubt` of the comparison.
        """
        # A read's mismatch proves no damage while the good copy may be away.
        proven = undoubted if self._aim.on_concluded is None else good
        return proven & ~self._chosen & ~digested_in(answer)

    def _listed_on(self, node_id: int) -> int:
        """Return the blocks that count as damaged on a replica before this check."""
        replica = self._replicas.replica
        is_local = node_id == self._replicas.volume.record.node_id
        listed = replica.state.damaged if is_local else replica.results().damage_of(node_id).ranges
        return mask_of(self._offset, spans_within(listed, self._offset, self._length))

    def _limit_repair(self, source: VerifyResult, damaged: int, unequal: int) -> None:
        """Leave the unlisted damage of a repair's source out: its operator has not been warned.

        A full set condemns good blocks, so a condemned one is kept if all replicas agree on it.
        Any other may be a finding of this very repair, whose check was interrupted.
        """
        if self._ordered is not None:
            return
        source_id = self._aim.source_id
        ranges = self._replicas.replica.results().damage_of(source_id).ranges
        listed = mask_of(self._offset, spans_within(ranges, self._offset, self._length))
        doubted = self._listed_on(source_id) | condemned_in(source)
        self._ordered = ~damaged | listed | doubted & ~unequal

    @property
    def _chosen(self) -> int:
        """The blocks in which an operator keeps the content of one replica."""
        return self._ordered or 0

    def _note_healable(self, blocks: int, seen: Callable[[], Seen]) -> None:
        """Set `healable`, without the blocks that an operator's repair may have changed since."""
        spans = self._spans(blocks & ~self._chosen)
        self.healable = list(map(seen().within, spans)) if spans else []

    def _still_listed(
        self, answers: list[VerifyResult], unequal: int, good: list[int]
    ) -> list[int]:
        """Keep the listing rule: return, for each replica, the listed blocks that must stay so."""
        return [
            listed & unrefuted(answer, unequal=unequal, good=its_good) if listed else 0
            for listed, answer, its_good in zip(
                map(self._listed_on, self._replicas.node_ids), answers, good, strict=False
            )
        ]

    def _may_copy(self, step: VerifyStep) -> bool:
        return step is VerifyStep.HEAL or self._aim.on_concluded is None

    def _goes_on(self, *results: VerifyResult) -> bool:
        if not self.is_over and any(result.is_declined for result in results):
            self.outcome.is_declined = True
            self._finish()
        return not self.is_over

    def _once_accepted(self, then: Callable[[], None]) -> None:
        """Call `then` when the digests of the damage that a repair has accepted are stored.

        The reservation lasts until then. A client's request would find that damage anew.
        """

        def on_stored(here: VerifyResult, there: VerifyResult) -> None:
            if self._goes_on(here, there):
                then()

        if self._has_accepted and not self.is_over:
            self._replicas.ask_both(VerifyRequest(VerifyStep.STORE), on_stored)
        else:
            then()

    def _take_patches(self, mask: int, read: VerifyResult) -> None:
        """Add the blocks that another replica was asked for to the outcome."""
        if read.error:
            self.outcome.lost += self._spans(mask)
        data = read.data
        for offset, length in self._spans(mask) if data else ():
            self.outcome.patches.append((offset, data[:length]))
            data = data[length:]

    def _conclude(self, seen: Seen, here: VerifyResult, good_elsewhere: int) -> None:
        """End the check of a read's mismatch."""
        replicas, then = self._replicas, self._aim.on_concluded
        assert then is not None
        are_in_sync = bool(replicas.others) and all(e.is_established for e in replicas.others)
        has_asked_all = are_in_sync and not replicas.lacks_a_replica
        self.outcome.is_readable_here = True  # a bad sector is left to the read that meets it
        self.outcome.is_complete = True
        then(
            suspicion.conclude(
                seen, here, good_elsewhere=good_elsewhere, has_asked_all=has_asked_all
            )
        )
        if not self.is_over:
            self._finish()

    def _fail_to_write(self, node: str, error: str) -> None:
        if self._aim.on_concluded is not None or self._aim.outlasts_full_disk:
            self._compare()  # the block is then listed, so that reads get it from the other replica
            return
        self.outcome.error = f"{node} cannot write at byte {self._offset}: {error}"
        self.outcome.seen = self._last_seen()
        self._finish()

    def _finish(self) -> None:
        self.is_over = True
        self.end(self.outcome)


class _Check(Check):
    """One piece on one or two replicas: reserve, compare, and after each copy compare again."""

    def __init__(
        self, replicas: Replicas, span: Span, aim: Aim, end: Callable[[PieceOutcome], None]
    ) -> None:
        super().__init__(replicas, span, aim, end)
        self._peer = replicas.other
        #: The kinds of copy that were made: (step, whether to the peer). None is repeated.
        self._tried: set[tuple[VerifyStep, bool]] = set()
        #: The blocks that a heal has written: here, and there.
        self._healed = [0, 0]
        #: The blocks that `_prove_loss` has tried to give a digest.
        self._marked = 0
        #: `beyond_doubt` of the last comparison.
        self._beyond_doubt = 0
        #: `_still_listed` of the last comparison. The first is this replica's.
        self._kept_listed = [0]

    def _compare(self) -> None:
        if not self.is_over:
            self._replicas.ask_both(self._examination(), self._on_compared)

    @property
    def _is_in_sync(self) -> bool:
        return self._peer is None or self._peer.is_established

    def _on_compared(self, here: VerifyResult, there: VerifyResult) -> None:
        if not self._goes_on(here, there):
            return
        proof = judge(here, there, is_in_sync=self._is_in_sync)
        self._beyond_doubt = beyond_doubt([here, there], proof.unequal)
        good = [proof.good_here, proof.good_there]
        self._kept_listed = self._still_listed([here, there], proof.unequal, good)
        self._last_seen = partial(self._seen, proof)
        if self._peer is not None and self._aim.source_id == self._peer.node_id:
            self._limit_repair(there, proof.damaged_there, proof.unequal)
        elif self._aim.source_id:
            self._limit_repair(here, proof.damaged_here, proof.unequal)
        self._find_healable(proof)
        self._condemn(proof, here, there)
        if self.is_over:
            return
        if self._aim.fetches:
            self._fetch(proof)
            return
        if (overruled := self._overruled(proof)) and (VerifyStep.SAVE, True) not in self._tried:
            self._tried.add((VerifyStep.SAVE, True))
            self._replicas.ask_both(self._request(VerifyStep.SAVE, overruled), self._on_saved)
            return
        for (step, to_peer), mask in self._copies(proof).items():
            if mask and self._may_copy(step) and (step, to_peer) not in self._tried:
                self._tried.add((step, to_peer))
                then = partial(self._on_read, step, to_peer, mask)
                self._replicas.ask(
                    self._request(VerifyStep.READ, mask), then, is_remote=not to_peer
                )
                return
        if self._aim.on_concluded is not None:
            self._note_lost(proof, proof.damaged_here)
            self._conclude(self._seen(proof), here, proof.good_there)
            return
        unsupplied = self._unsupplied(proof)
        if self._aim.is_tentative:
            self._note_lost(proof, proof.damaged_here | unsupplied)
            self._complete(proof)
            return
        if self._aim.heals and (kept := self._kept_there(unsupplied)):
            self._fail_replica(f"read at {kept[0][0]}: the peer lacks a write that waits for it")
            return
        if self._is_leaving_out and (unproven := unsupplied & ~self._proven(proof, here)):
            self._prove_loss(proof, here, unproven)
            return
        recorded = proof.knows(there)
        if self._peer is not None and can_condemn(self._peer):
            recorded &= condemned_in(there)
        lost = (proof.damaged_here & ~proof.good_there | unsupplied) & ~recorded
        self._note_lost(proof, proof.damaged_here | unsupplied | self._kept_listed[0])
        if self._aim.heals:
            self._note_unrecorded(lost)
        if lost and self._aim.heals and not self._is_in_sync:
            self._outdate_there(proof, lost)
            return
        if self._is_in_sync and (here.stored or there.stored):
            self._adopt(proof, here)
        self._once_accepted(partial(self._complete, proof))

    def _find_healable(self, proof: UnitProof) -> None:
        blocks = proof.damaged_here & proof.good_there
        if self._is_in_sync:
            blocks |= proof.damaged_there & proof.good_here
            self._note_healable(blocks, lambda: self._seen(proof))
        else:
            # A target may only be outdated, and a newcomer has no place in the results.
            self._note_healable(blocks, lambda: self._seen(proof).of_leader())

    def _condemn(self, proof: UnitProof, here: VerifyResult, there: VerifyResult) -> None:
        """Keep the condemnation rule. A resync's target is told by `_outdate_there` instead."""
        replicas, aim = self._replicas, self._aim
        is_pair = self._peer is not None and self._is_in_sync
        lost = 0
        if is_pair and not replicas.lacks_a_replica:
            lost = self._beyond_doubt & (proof.damaged_here | proof.unreadable_here)
            lost &= proof.damaged_there | proof.unreadable_there
        elif not replicas.volume.peers:
            # After a client's read, `read_check` decides whether the block is served.
            lost = proof.damaged_here if aim.on_concluded is None else 0
        elif not is_pair and aim.gives_up and not aim.is_tentative and self._is_leaving_out:
            lost = proof.damaged_here & ~proof.good_there
        accepted = proof.damaged_here & ~proof.unequal & self._chosen
        sides = [(here, proof.damaged_here, proof.unreadable_here, False)]
        if is_pair:
            sides.append((there, proof.damaged_there, proof.unreadable_there, True))
        for answer, damaged, unreadable, is_remote in sides:
            wrong = lost | self._unprotected(
                answer, good=proof.good_here | proof.good_there, undoubted=self._beyond_doubt
            )
            request = self._sentence(
                answer, damaged=damaged, unreadable=unreadable, wrong=wrong, accepted=accepted
            )
            if request is not None and not self.is_over:
                replicas.ask(request, lambda _result: None, is_remote=is_remote)

    def _unsupplied(self, proof: UnitProof) -> int:
        """Return the blocks that this replica cannot read, and that the peer cannot supply."""
        supplied = proof.unreadable_here & ~proof.unreadable_there & ~proof.damaged_there
        return proof.unreadable_here & ~(self._current_there(supplied) | proof.good_there)

    def _kept_there(self, mask: int) -> list[Span]:
        """Return those of the blocks that the peer cannot supply, but could serve as primary."""
        source = None if self._peer is None else self._peer.source
        if source is None:
            return []
        return [span for span in self._spans(mask) if source.target_can_take_over(span)]

    def _fail_replica(self, why: str) -> None:
        self._replicas.volume.outbox.add_verify_job(Fail(why))
        self._finish()

    @property
    def _is_leaving_out(self) -> bool:
        """Whether a replica will be in sync without the blocks that stay lost."""
        volume, move = self._replicas.volume, self._replicas.volume.placement.move
        is_replacing = volume.extra is not None and move is not None and move.is_replacement
        is_copying = any(
            peer.source is not None and not peer.is_established for peer in volume.others()
        )
        return self._aim.heals and (is_copying or is_replacing)

    @property
    def _can_targets_condemn(self) -> bool:
        """Whether each replica that is getting a copy now can condemn what that leaves out."""
        peers = self._replicas.volume.peers_and_extra()
        return all(can_condemn(each) for each in peers if each.source is not None)

    def _proven(self, proof: UnitProof, here: VerifyResult) -> int:
        """Return the blocks whose record here keeps a target's content from passing for them."""
        return proof.knows(here) & ~(0 if self._can_targets_condemn else only_condemned(here))

    def _prove_loss(self, proof: UnitProof, here: VerifyResult, lost: int) -> None:
        """Give unreadable blocks the mark of a loss, or else fail this replica.

        Without that mark, the other replica's older block or its zeroes would later pass for them.
        """
        if unmarkable := self._spans(lost & self._marked):
            why = f"read at {unmarkable[0][0]}: no replica has it, and it can get no digest"
            self._fail_replica(why)
            return
        self._marked |= lost
        volume, condemned = self._replicas.volume, condemned_in(here)

        def release(stored: VerifyResult) -> None:
            # The mark judges other replicas only once the block is no longer condemned.
            if any(volume.coverage.uncovered.any_in(*span) for span in self._spans(lost)):
                self._on_marked(stored)
            elif self._goes_on(stored):
                self._set_condemned(condemned & ~lost)

        if volume.extra is not None and here.stored and self._can_targets_condemn:
            # A stored mark would also accuse the good copy of a further replica that is away.
            self._set_condemned(condemned | lost)
        else:
            then = release if condemned & lost else self._on_marked
            self._have_adopted(lost, proof.expected, then, is_remote=False)

    def _set_condemned(self, blocks: int) -> None:
        request = self._request(VerifyStep.CONDEMN, blocks)
        self._replicas.ask(request, self._on_marked, is_remote=False)

    def _on_marked(self, result: VerifyResult) -> None:
        if self._goes_on(result):
            self._compare()

    def _overruled(self, proof: UnitProof) -> int:
        """Return the good blocks that an operator's repair replaces with proven damage."""
        if self._peer is None or not self._aim.source_id:
            return 0
        if self._aim.source_id == self._peer.node_id:
            return proof.damaged_there & proof.good_here & self._chosen
        return proof.damaged_here & proof.good_there & self._chosen

    def _on_saved(self, here: VerifyResult, there: VerifyResult) -> None:
        if self._goes_on(here, there):
            self._compare()

    def _outdate_there(self, proof: UnitProof, lost: int) -> None:
        """Give a resync's target the digests of the blocks that the resync leaves out.

        Wait until they are stored. Its own digests would prove its older blocks to be current.
        If the target declines, only its own resync waits, so the check is complete all the same.
        """

        def on_answered(result: VerifyResult) -> None:
            if not (self.is_over or result.is_declined):
                self._note_unrecorded(0)
            self._complete(proof)

        self._have_adopted(lost, proof.expected, on_answered, is_remote=True)

    def _note_unrecorded(self, lost: int) -> None:
        """Tell the peer's resync which lost blocks of this piece its target has not recorded."""
        if self._peer is not None and self._peer.source is not None:
            self._peer.source.set_unrecorded((self._offset, self._length), self._spans(lost))

    def _have_adopted(self, blocks: int, digests: bytes, then: Then, *, is_remote: bool) -> None:
        """Have one replica store the digests of lost blocks. `then` gets its last answer."""

        def on_adopted(result: VerifyResult) -> None:
            if self.is_over or result.is_declined:
                then(result)
            else:
                self._replicas.ask(VerifyRequest(VerifyStep.STORE), then, is_remote=is_remote)

        request = replace(self._request(VerifyStep.ADOPT, blocks, digests), proves_loss=True)
        self._replicas.ask(request, on_adopted, is_remote=is_remote)

    def _copies(self, proof: UnitProof) -> dict[tuple[VerifyStep, bool], int]:
        """Return the blocks for each kind of copy: (step, whether to the peer)."""
        if self._peer is None:
            return {}
        copies = {(VerifyStep.MEND, False): proof.unreadable_here & ~self._unsupplied(proof)}
        if self._is_in_sync:
            copies[VerifyStep.MEND, True] = (
                proof.unreadable_there & ~proof.unreadable_here & ~proof.damaged_here
            )
        if self._aim.heals:
            copies[VerifyStep.HEAL, False] = proof.damaged_here & proof.good_there
        if self._aim.heals and self._is_in_sync:
            copies[VerifyStep.HEAL, True] = proof.damaged_there & proof.good_here
        if self._aim.source_id:
            to_peer = self._aim.source_id != self._peer.node_id
            copies[VerifyStep.REPAIR, to_peer] = proof.differing & self._chosen
            # The operator's choice also holds for a block that only the damaged replica can read.
            kept_bad, other_bad = proof.unreadable_here, proof.unreadable_there
            if not to_peer:
                kept_bad, other_bad = other_bad, kept_bad
            copies[VerifyStep.MEND, to_peer] = other_bad & ~kept_bad & self._chosen
        return copies

    def _adopt(self, proof: UnitProof, here: VerifyResult) -> None:
        """Have the digests stored that the replicas lack. The reservation keeps them true."""
        mask = 0 if self._peer is None else proof.adoptable
        if self._replicas.lacks_a_replica:
            # Without a proof, two that agree must not outvote the third replica.
            mask &= proof.unequal
        accepted = proof.damaged_here & ~proof.unequal & self._chosen
        self._has_accepted = bool(accepted)
        proof.damaged_here &= ~accepted
        proof.damaged_there &= ~accepted
        for blocks, digests in (
            (mask & ~accepted, proof.expected),
            (accepted, stored_form(here.data)),
        ):
            if blocks and not self.is_over:
                request = self._request(VerifyStep.ADOPT, blocks, digests)
                self._replicas.ask_both(request, lambda _here, _there: None)

    def _complete(self, proof: UnitProof, *, is_certain: bool = True) -> None:
        if self.is_over:
            return
        self.outcome.seen = self._seen(proof) if is_certain else None
        self.outcome.is_readable_here = not proof.unreadable_here
        self.outcome.is_complete = True
        self._finish()

    def _seen(self, proof: UnitProof) -> Seen:
        node_ids = self._replicas.node_ids
        damaged_here, damaged_there, unequal = (
            proof.damaged_here,
            proof.damaged_there,
            proof.unequal,
        )
        # A block that one replica cannot read is lost if the other cannot supply it.
        damaged_here |= self._unsupplied(proof)
        if self._is_in_sync:
            damaged_there |= proof.unreadable_there & damaged_here
        else:
            # The resync brings the target's old blocks, but it may never reach its listed damage.
            damaged_there &= damaged_here | self._listed_on(node_ids[-1])
            unequal &= damaged_here | damaged_there
        seen = Seen(self._offset, self._offset + self._length, node_ids, self._spans(unequal))
        for node_id, damaged, kept, healed in zip(
            node_ids, (damaged_here, damaged_there), self._kept_listed, self._healed, strict=False
        ):
            seen.damaged[node_id] = self._spans(damaged | kept)
            seen.healed[node_id] = self._spans(healed & ~(damaged | kept))
        return seen

    def _fetch(self, proof: UnitProof) -> None:
        """Read from the peer what is damaged here, or differs and is not proven to be good here."""
        doubted = proof.differing & ~(proof.good_here | proof.damaged_here | proof.damaged_there)
        unsupplied = self._unsupplied(proof)
        mask = proof.damaged_here & proof.good_there | self._current_there(doubted)
        # The read that follows may succeed, and return the damage.
        mask |= proof.unreadable_here & ~unsupplied
        self._note_lost(proof, proof.damaged_here & ~mask | unsupplied)

        def on_read(result: VerifyResult) -> None:
            if self._goes_on(result):
                self._take_patches(mask, result)
                self._complete(proof, is_certain=not doubted)

        if mask:
            self._replicas.ask(self._request(VerifyStep.READ, mask), on_read, is_remote=True)
        else:
            self._complete(proof, is_certain=not doubted)

    def _note_lost(self, proof: UnitProof, lost: int) -> None:
        if self._peer is not None and self._is_in_sync and not self._replicas.lacks_a_replica:
            lost &= self._beyond_doubt
        self.outcome.lost = self._spans(lost)

    def _current_there(self, mask: int) -> int:
        """Return those of the blocks that the peer may supply. A resync's target lacks some."""
        source = None if self._peer is None else self._peer.source
        if source is None:
            return mask
        for unit in range(mask.bit_length()):
            offset = self._offset + unit * BLOCK_BYTES
            if mask >> unit & 1 and not source.target_has(offset, BLOCK_BYTES):
                mask ^= 1 << unit
        return mask

    def _on_read(self, step: VerifyStep, to_peer: bool, mask: int, result: VerifyResult) -> None:
        if not self._goes_on(result):
            return
        if result.error:
            self._compare()
            return
        assert self.reservation.epoch >= 0, "a repair without a reservation"
        write = self._request(step, mask, result.data)
        self._replicas.ask(write, partial(self._on_written, write, to_peer), is_remote=to_peer)

    def _on_written(self, write: VerifyRequest, to_peer: bool, result: VerifyResult) -> None:
        if not self._goes_on(result):
            return
        if result.error:
            assert self._peer is not None
            node = self._peer.name if to_peer else self._peer.volume.node
            self._fail_to_write(node, result.error)
            return
        if write.step is not VerifyStep.MEND:
            self.outcome.repaired_bytes += span_bytes(write.spans)
        if write.step is VerifyStep.HEAL:
            self._healed[to_peer] = write.detail
        self._compare()


def split(start: int, end: int, bytes_max: int = PIECE_BYTES_MAX) -> list[Span]:
    """Return the pieces that make up a range."""
    step = min(PIECE_BYTES, bytes_max)
    return [(at, min(step, end - at)) for at in range(start, end, step)]
