"""An arbiter that needs only one compare-and-swap register for each volume, such as a key in etcd.

The register holds an `ArbiterRecord`. This module reads it regularly, and writes it for a claim, a
rewrite by the primary, a new secondary, an operator's pause, and a node that serves without a
grant. Every write follows a read of its own and compares the whole value that was read. Only one
request is awaited at a time.

The register may be unreachable, answer late, lose its data or be restored from a backup. The claim,
grant, rewrite, arming and restore rules in `docs/internals/failover.md` keep the nodes safe in
those cases.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from repl.core.failover import restart
from repl.core.failover.arbiter import Claim, Claimant
from repl.core.failover.arbiter_record import ArbiterRecord, decode, encode
from repl.core.membership import former_member, revalidation, succession
from repl.core.model.contact import RecordedGeneration
from repl.core.model.failover import (
    Arming,
    Blocker,
    LentArming,
    LogPosition,
    RegisterRequest,
    RegisterResult,
)
from repl.core.model.lineage import Origin, sole_and_answered
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields
from repl.messages.steps import NO_ADVICE
from repl.messages.wording.reasons import Reason, quoted

READ_INTERVAL_S: Final = 2.0
#: The interval while the pair is in sync but the record or the arming is not yet as it should be.
EAGER_INTERVAL_S: Final = 0.25
#: The primary rewrites an unchanged record this often. A backup that is older has a lower serial.
REWRITE_INTERVAL_S: Final = 10.0
#: After this time without a result, the outcome of a request is unknown.
REQUEST_TIMEOUT_S: Final = 5.0
#: The caller gives up on the register sooner than that, so a missing result means that it hangs.
_NO_RESULT: Final = "the main process of repld does not respond"
#: How long the cause of a refused write is reported. A write that is still due is repeated sooner.
REFUSAL_SHOWN_S: Final = 5.0
PAUSE_TIMEOUT_S: Final = 8.0
#: Each claim closes the connection. If claims fail, the wait before the next doubles up to this,
#: so that a peer that has returned can finish its resync.
CLAIM_BACKOFF_MAX_S: Final = 30.0
#: A rewrite raises the serial to at least this multiple of the wall clock. A record that is rebuilt
#: after a loss thus outranks every backup of the lost one.
SERIALS_PER_S: Final = 1000
#: A claim whose result has no position is written again this often before it counts. A lost answer
#: then hides no restore, and a register that has ceased to give positions still grants claims.
BLIND_CLAIMS_MAX: Final = 2
#: A record that was last read longer ago says nothing about the present. One read may fail.
RECORD_AGE_MAX_S: Final = 2 * READ_INTERVAL_S + REQUEST_TIMEOUT_S


def sign_of_restore(seen: LogPosition | None, now: LogPosition | None) -> str:
    """Return why `now` cannot follow `seen` in one log, or "" if it can or one is unknown."""
    if seen is None or now is None:
        return ""
    if now.cluster_id != seen.cluster_id:
        return f"its cluster id has changed from {seen.cluster_id:x} to {now.cluster_id:x}"
    entries = now.raft_index - seen.raft_index
    if entries < 0:
        return f"its raft index has gone back from {seen.raft_index} to {now.raft_index}"
    if now.revision_before < seen.revision_before:
        return f"its revision has gone back from {seen.revision_before} to {now.revision_before}"
    if 0 < now.term < seen.term:
        return f"its raft term has gone back from {seen.term} to {now.term}"
    # A restored snapshot keeps its revision and starts a new log. Later writes raise both alike, so
    # this sign lasts. Both of these revisions lie between the two indexes.
    revisions = now.revision_before - seen.revision_after
    if revisions > entries:
        return f"its revision has grown by {revisions}, but its raft index only by {entries}"
    return ""


@dataclass(frozen=True, slots=True)
class _Awaited:
    number: int
    began_s: float
    is_swap: bool
    then: Callable[[RegisterResult], None]


@dataclass(frozen=True, slots=True)
class _Probe:
    """Pings sent after `value` was read: (connection number, ping number) for each member."""

    value: str | None
    pings: dict[str, tuple[int, int]]


@dataclass(frozen=True, slots=True)
class _PauseCommand:
    number: int
    paused: bool
    by: str
    deadline_s: float


class RegisterArbiter:
    """The `Arbiter` for a register. `inherited` is the last `Arming` of the previous worker."""

    def __init__(
        self, volume: VolumeState, claimant: Claimant, name: str, inherited: Arming | None
    ) -> None:
        self._volume = volume
        self._claimant = claimant
        self._name = name
        self.is_armed = self.is_paused = False
        self.checked_s = -math.inf
        self._serial = 0
        #: The register's last known position, with its last known term.
        self._position: LogPosition | None = None
        self._has_seen_restore = False
        #: The claims in a row whose results had no position.
        self._blind_claims = 0
        #: The same for all results in a provisional generation.
        self._blind_results = 0
        self._unarmed_why = f"it has not been in sync with its peer since it could read {name}"
        #: The value last read or written, and the record in it.
        self._value: str | None = None
        self._record: ArbiterRecord | None = None
        self._error = ""
        self._remedy = NO_ADVICE
        #: A full register still answers reads. Until this time, they do not clear the error.
        self._refused_until_s = -math.inf
        self._has_read = False
        self._number = 0
        self._awaited: _Awaited | None = None
        self._read_at_s = -math.inf
        self._rewritten_s = -math.inf
        self._probe: _Probe | None = None
        self._pause: _PauseCommand | None = None
        self._claim_backoff_s = 0.0
        self._claim_at_s = -math.inf
        #: The `writer` of this primary's last rewrite, and the `_tenure` in which it was made.
        self._writer = 0
        self._writer_tenure: list[int] = []
        #: Another pair of nodes writes the record, as after cloning both machines.
        self._is_shared = False
        self._observed_s = self._remembered_s = -math.inf
        #: The peer has reported that it keeps the forcing rule, which the restart rule needs.
        self._peer_keeps_forcing_rule = False
        #: After a restart, until the register's log has been checked: the last `Arming.alive_s`.
        self._rearms_from_s: float | None = None
        #: Counts the forced claims. The next two name the one that is wanted, and the last stored.
        self._forced_count = self._forced_wanted = self._forced_stored = 0
        #: The primary's arming for a provisional generation, and the connection that it came on.
        self._lent: tuple[int, LentArming] | None = None
        #: The known position is another node's, so an earlier one of this node must not follow it.
        self._has_lent_position = False
        #: The record from before this primary's member joined, until a rewrite has replaced it.
        self._before_join: ArbiterRecord | None = None
        self._was_alone = volume.record.alone
        if inherited is not None and inherited.node_id == volume.record.node_id:
            self.is_armed, self._serial = inherited.is_armed, inherited.serial
            self._position, self._has_seen_restore = inherited.position, inherited.has_seen_restore
            volume.contact.has_stayed_armed = inherited.is_armed
            self._peer_keeps_forcing_rule = inherited.alive_s is not None
            if inherited.alive_s is not None and not inherited.is_armed:
                self._restart(inherited)
        self._remember()

    # Requests.

    def tick(self) -> None:
        volume, awaited, pause = self._volume, self._awaited, self._pause
        if awaited is not None and volume.now - awaited.began_s > REQUEST_TIMEOUT_S:
            self.on_result(RegisterResult(awaited.number, error=_NO_RESULT))
        if pause is not None and volume.now > pause.deadline_s:
            self._pause = None
            volume.answer(pause.number, self._pause_refusal())
        if self.is_armed and volume.now - self._remembered_s >= restart.ALIVE_INTERVAL_S:
            self._remember()
        if self._awaited is None and volume.now - self._read_at_s >= self._interval_s():
            self._read()

    @property
    def waited_s(self) -> float:
        """The age of the request that has no result yet, or 0."""
        return 0.0 if self._awaited is None else self._volume.now - self._awaited.began_s

    @property
    def is_settled(self) -> bool:
        """Whether this node is armed, and nothing is due but the regular reads and rewrites."""
        record = self._record
        if record is None or record.claimed_by or not self._is_current(record):
            return False
        return self.is_armed and not (self._error or self._pause or self._forced_wanted)

    def refresh(self) -> None:
        if self._awaited is not None and self._awaited.is_swap:
            self._read_at_s = -math.inf
        else:
            self._read()

    def _interval_s(self) -> float:
        claim = self._claimant.wanted_claim()
        if claim is not None and (self._error or self._may_claim(claim)):
            return 0.0
        if self._is_forced_claim_due() or self._rearms_from_s is not None:
            return EAGER_INTERVAL_S
        record = self._record
        is_settled = self.is_armed and record is not None and not record.claimed_by
        is_eager = self._members_are_in_sync() and not (is_settled or self._is_shared)
        is_eager = is_eager or (record is not None and self._may_record_swap(record))
        if self._pause is not None or (not self._error and (is_eager or self._is_record_behind())):
            return EAGER_INTERVAL_S
        return READ_INTERVAL_S

    def _read(self) -> None:
        if self._volume.record.volume_id:
            self._read_at_s = began_s = self._volume.now
            # A node that armed with a position from before a restore would disarm once more.
            may_arm = not self.is_armed and self._members_are_in_sync()
            is_fresh = may_arm or self._rearms_from_s is not None or self._has_lent_position
            self._request(None, lambda result: self._on_read(result, began_s, may_arm), is_fresh)

    def _request(
        self, value: str | None, then: Callable[[RegisterResult], None], needs_fresh_position: bool
    ) -> None:
        """Send a read, or a swap for `value`. The result of an earlier request is now ignored."""
        volume = self._volume
        self._number += 1
        self._awaited = _Awaited(self._number, volume.now, value is not None, then)
        key = f"{volume.record.volume_id:016x}"
        expected = None if value is None else self._value
        # The record of a provisional generation counts as much as a claim.
        is_fresh = needs_fresh_position or volume.is_provisional
        request = RegisterRequest(self._number, key, expected, value, is_fresh)
        volume.outbox.add_message(request)

    def on_result(self, result: RegisterResult) -> None:
        """Handle the end of a `RegisterRequest`."""
        awaited = self._awaited
        if awaited is None or awaited.number != result.number:
            return
        self._awaited = None
        now_s = self._volume.now
        if awaited.is_swap:
            self._refused_until_s = now_s + REFUSAL_SHOWN_S if result.remedy else -math.inf
        if result.error or now_s >= self._refused_until_s:
            self._note_error(result.error)
            self._remedy = result.remedy
        awaited.then(result)

    def _note_error(self, error: str) -> None:
        if error and not self._error:
            told = self._reason("arbiter-lost", error=error)
            self._volume.emit("ARBITER_UNREACHABLE", told, error=error)
        elif self._error and not error:
            self._volume.emit("ARBITER_REACHABLE", self._reason("arbiter-back"))
        self._error = error

    def _swap(self, record: ArbiterRecord, then: Callable[[RegisterResult], None]) -> None:
        """Replace the value last read with `record`, under a higher serial and a new nonce."""
        serial = max(record.serial, self._record.serial + 1 if self._record is not None else 1)
        value = encode(replace(record, serial=serial, nonce=self._volume.random_id()))
        self._probe = None

        def done(result: RegisterResult) -> None:
            if result.swapped:
                self._observe(value, result.position)
            then(result)

        # The register may be restored between the read and the swap, so a claim asks afterwards.
        self._request(value, done, needs_fresh_position=bool(record.claimed_by))

    def _on_read(self, result: RegisterResult, began_s: float, may_arm: bool) -> None:
        self.checked_s = began_s
        if not result.error:
            self._observe(result.value, result.position)
            self._look_for_peers_claim()
            self._act(may_arm)
        self._claimant.on_checked()

    def _observe(self, value: str | None, position: LogPosition | None) -> None:
        """Take in the register's value and position, and disarm if the register has lost data."""
        remembered = self._serial, self._position
        self._observed_s = self._volume.now
        is_blind = position is None and self._volume.is_provisional
        self._blind_results = self._blind_results + 1 if is_blind else 0
        before = self._record
        record = before if value == self._value else decode(value)
        self._value, self._record, self._has_read = value, record, True
        if record is None:
            self.disarm(f"{self._name} has lost the volume's record")
            self._writer = 0  # the serial is forgotten, so a backup could not be recognized
            self._position = position = None
        elif record.serial < self._serial or (
            before is not None and before.serial == record.serial and before != record
        ):
            self._on_restored("the volume's record has gone back in time")
        elif sign := sign_of_restore(self._position, position):
            self._on_restored(sign)
        elif self._has_other_writer(record) and self._is_in_lineage(record):
            self._on_shared()
        elif self._rearms_from_s is not None and position is not None:
            self._rearm(position)
        self._volume.contact.recorded = None
        if record is not None:
            self.is_paused = record.paused
            self._volume.contact.recorded = RecordedGeneration(
                record.counter, record.generation_id, record.claimed_by
            )
        self._serial = record.serial if record is not None else 0
        if position is not None:
            self._has_lent_position = False
            known_term = self._position.term if self._position is not None else 0
            self._position = position._replace(term=position.term or known_term)
        if (self._serial, self._position) != remembered:
            self._remember()

    def _on_restored(self, sign: str) -> None:
        """Forget all that was known of the register, which may have lost the peer's claim."""
        is_news, self._has_seen_restore = not self._has_seen_restore, True
        self._position = None
        self._writer = 0  # a backup names an earlier writer, which is no other cluster
        self._probe = None  # the peer may have claimed between its pong and the restore
        told = self._reason("restore-seen", sign=sign)
        if is_news:
            self._volume.emit("ARBITER_RESTORED", told, sign=sign)
        self.disarm(told.why)
        self._remember()

    def _on_shared(self) -> None:
        self._is_shared = True
        self.disarm(f"another cluster writes the volume's record in {self._name}")

    def _has_other_writer(self, record: ArbiterRecord) -> bool:
        """Whether a primary rewrote the record while this one stayed primary and connected."""
        if not self._volume.is_primary or self._writer_tenure != self._tenure():
            self._writer, self._is_shared = 0, False
        return bool(self._writer) and record.writer not in (0, self._writer)

    def _tenure(self) -> list[int]:
        """Return numbers that change whenever the peer may have had a turn as primary."""
        volume = self._volume
        return [volume.commits.generation_id, *(p.connection_number for p in volume.peers.values())]

    def _act(self, may_arm: bool) -> None:
        """Make the write that is due after a read, if any."""
        record, claim = self._record, self._claimant.wanted_claim()
        if self._pause is not None and record is not None and self._may_pause_in(record):
            self._write_pause(record, self._pause)
        elif record is not None and self._is_forced_claim_due():
            self._write_forced_claim(record)
        elif claim is not None:
            self._claim(claim)
        elif record is not None and self._may_record_swap(record) and self.is_log_checked:
            self._record_swap(record)
        elif record is not None and self._hides_this_primary(record):
            self._swap(replace(record, claimed_by=self._volume.record.node_id), lambda _: None)
        elif self._is_lone_survivor():
            if record is not None and self._is_current(record) and not record.claimed_by:
                self._arm()
            if self._is_rewrite_due() and (record is None or self._is_in_lineage(record)):
                self._rewrite()
        elif self._members_are_in_sync() and (self._is_rewrite_due() if self.is_armed else may_arm):
            self._send_probe()

    # The claim rule and the grant rule.

    def _may_claim(self, claim: Claim) -> bool:
        record, me = self._record, self._volume.record.node_id
        if claim is Claim.RECORD_GRANT:
            return self.is_record_trusted and not self.shows_peer_ahead
        if not claim.needs_arming:
            return not self.why_no_outage_claim()
        if record is not None and self._predates_join(record):
            return True
        if record is None or not self.is_armed or not self._is_in_lineage(record):
            return False
        if record.paused and not self._volume.is_primary:
            return False
        return record.claimed_by in (0, me)

    def _claim(self, claim: Claim) -> None:
        volume, record = self._volume, self._record
        is_returning = any(p.their_hello and not p.is_established for p in volume.members())
        if not self._may_claim(claim) or (is_returning and volume.now < self._claim_at_s):
            return
        assert record is not None
        self._claimant.on_claim_started()
        assert not any(peer.connected for peer in volume.members()), "claim rule: still connected"
        # A claim of this node that is in the record already grants nothing. It may be older than a
        # handshake, and the peer may be about to clear it. So it is written again.
        handshakes = volume.contact.handshakes_decided
        claimed = replace(record, claimed_by=volume.record.node_id)
        seen = self._position if claim.needs_arming else self._position or self._stored_position
        self._swap(claimed, lambda result: self._on_claimed(result, claim, handshakes, seen))

    def _on_claimed(
        self, result: RegisterResult, claim: Claim, handshakes: int, seen: LogPosition | None
    ) -> None:
        volume = self._volume
        if not result.swapped:
            self._claim_backoff_s = min(CLAIM_BACKOFF_MAX_S, max(1.0, 2 * self._claim_backoff_s))
            self._claim_at_s = volume.now + self._claim_backoff_s
            return
        self._claim_backoff_s = 0.0
        if seen is not None and result.position is None and self._blind_claims < BLIND_CLAIMS_MAX:
            self._blind_claims += 1
            return
        self._blind_claims = 0
        # After a handshake the primary may clear the claim, and the peer may then get one.
        is_void = volume.contact.handshakes_decided != handshakes
        is_allowed = self.is_armed if claim.needs_arming else self._may_claim(claim)
        if not is_void and is_allowed and self._claimant.wanted_claim() is claim:
            assert not sign_of_restore(seen, result.position), "restore rule: another log"
            self._claimant.on_claim_granted(claim, self._reason("claim-granted"))

    def _look_for_peers_claim(self) -> None:
        record, mine = self._record, self._volume.record
        if record is None or self._predates_join(record):
            return
        is_foreign = not self._is_in_lineage(record) and record.generation_id not in mine.discarded
        has_moved_on = is_foreign and record.counter >= mine.generation.counter
        if has_moved_on or record.claimed_by not in (0, mine.node_id):
            self._claimant.on_peer_claimed(has_moved_on=has_moved_on)

    # The provisional rule.

    @property
    def may_arm_others(self) -> bool:
        """Whether a claim of this node would be granted, as far as the last read has shown."""
        record = self._record
        if record is None or record.claimed_by or not self._is_in_lineage(record):
            return False
        return self.is_armed and not (self._error or self._has_lent_position)

    def arming_for_successor(self) -> LentArming:
        """Return what the new secondary needs in order to be armed just as this node is."""
        assert self.may_arm_others and self._value is not None
        return LentArming(self._value, self._position)

    def _take_lent_arming(self) -> None:
        """Arm with what the primary has seen, once this node has stored that it is the member."""
        volume, stored = self._volume, self._volume.commits.stored
        if self._lent is None or not (stored.lineage and stored.generation.former):
            return
        connection, lent = self._lent
        self._lent = None
        record = decode(lent.value)
        if record is None or all(each.connection_number != connection for each in volume.members()):
            return
        self._value = lent.value
        self._record = record
        self._serial = record.serial
        self._position = lent.position
        self._has_lent_position = True
        self._arm()
        self._read()  # the result of an earlier read may be older than the primary's

    @property
    def is_log_checked(self) -> bool:
        """Whether the last result rules out a restore that has erased the former member's claim."""
        awaits_position = 0 < self._blind_results <= BLIND_CLAIMS_MAX
        return self.is_record_trusted and not awaits_position

    def _may_record_swap(self, record: ArbiterRecord) -> bool:
        """Whether this primary may bar the former member, by naming the provisional generation."""
        volume = self._volume
        if not former_member.is_asked_here(volume):
            return False
        if not (self.is_armed or self._shows_no_takeover(record)):
            return False
        if volume.is_changing_generation or record.claimed_by == volume.record.generation.former:
            return False
        is_behind = self._is_in_lineage(record) and not self._is_current(record)
        return is_behind and all(member.is_in_sync for member in volume.members())

    def _shows_no_takeover(self, record: ArbiterRecord) -> bool:
        """Whether the record rules the former member out although a restart has ended the arming.

        The evidence is that of the two-of-three rule.
        """
        volume = self._volume
        if volume.third is None or not (volume.members() and former_member.must_record(volume)):
            return False
        if revalidation.awaits_follower(volume) or succession.refusal(volume) is not None:
            return False
        # A forced claim of the new pair may have replaced that of the former member.
        return not record.claimed_by and self.why_no_outage_claim() is None

    def _record_swap(self, record: ArbiterRecord) -> None:
        generation = self._volume.commits.stored.generation
        moved = replace(record, counter=generation.counter, generation_id=generation.id)
        self._swap(moved, lambda _: None)

    # The forcing rule.

    def force_claim(self) -> None:
        """Claim for an operator, whatever the record holds, until `end_forced_claim`."""
        if not self._forced_wanted:
            self._forced_count += 1
            self._forced_wanted = self._forced_count
            self.refresh()

    def end_forced_claim(self) -> None:
        self._forced_wanted = 0

    @property
    def has_forced_claim(self) -> bool:
        """Whether a swap that was sent after `force_claim` has succeeded."""
        return 0 < self._forced_wanted == self._forced_stored

    def _is_forced_claim_due(self) -> bool:
        return bool(self._forced_wanted) and not self.has_forced_claim

    def _write_forced_claim(self, record: ArbiterRecord) -> None:
        wanted = self._forced_wanted
        assert wanted, "forcing rule: no operator waits for this claim"
        if record.claimed_by not in (0, self._volume.record.node_id):
            # Without the peer's claim, nothing else would keep the engine from taking over.
            self.disarm(self._reason("claim-overruled").why)
            # Two of three need no arming, also after a restart. The next read repeats the claim.
            self._volume.change_record(self._volume.record.end_recording())
            shared = self._volume.commits.stored.last_shared
            if shared is not None and shared.records_grants:
                return

        def done(result: RegisterResult) -> None:
            if result.swapped:
                self._forced_stored = wanted

        self._swap(replace(record, claimed_by=self._volume.record.node_id), done)

    # The outage rule.

    def _hides_this_primary(self, record: ArbiterRecord) -> bool:
        """Whether this node serves alone, and neither the record nor a rewrite would show that."""
        volume = self._volume
        if not volume.is_primary or volume.is_changing_role or volume.members() or not volume.peers:
            return False
        if record.claimed_by or self._is_current(record):
            return False
        if self._is_in_lineage(record):
            return not self._is_lone_survivor()
        return self._was_given_up(record)

    def _was_given_up(self, record: ArbiterRecord) -> bool:
        """Whether this node has moved on from the record's generation with `--lose-data`."""
        return any(
            entry.origin is Origin.DATA_LOST and entry.counter == record.counter + 1
            for entry in self._volume.commits.stored.lineage
        )

    @property
    def is_record_trusted(self) -> bool:
        """Whether a record was read lately, and nothing suggests that it has lost a claim."""
        is_recent = self._volume.now - self._observed_s <= RECORD_AGE_MAX_S
        is_restored = self._has_seen_restore or sign_of_restore(
            self._stored_position, self._position
        )
        return self._record is not None and is_recent and not is_restored

    @property
    def position(self) -> LogPosition | None:
        """The last known position of the register's log."""
        return self._position

    @property
    def _stored_position(self) -> LogPosition | None:
        """A position from before this node's start. Only one of three replicas stores it."""
        volume = self._volume
        return volume.record.log_position if volume.placement.others else None

    @property
    def shows_peer_ahead(self) -> bool:
        """Whether the record has the peer's claim, or a generation that this replica never had."""
        record = self._record
        if record is None:
            return False
        if record.claimed_by == self._volume.record.node_id and self._was_given_up(record):
            return False
        is_claimed = record.claimed_by not in (0, self._volume.record.node_id)
        return is_claimed or not self._is_in_lineage(record)

    def why_no_outage_claim(self) -> Reason | None:
        """Return why the record rules out a takeover by a node that is not armed, or None."""
        if not self.is_record_trusted:
            return self._reason("record-untrusted")
        if self.shows_peer_ahead:
            return self._reason("peer-moved-on")
        return self._reason("is-paused") if self.is_paused else None

    # The restart rule.

    def _restart(self, kept: Arming) -> None:
        """Judge the arming of an earlier daemon, as far as that needs no register."""
        why = restart.why_lapsed(kept, self._volume.commits.stored, self._volume.now)
        if not why:
            self._rearms_from_s = kept.alive_s
        self._unarmed_why = why or f"it has restarted, and has yet to check the log of {self._name}"

    def _rearm(self, position: LogPosition) -> None:
        """Judge it by the first position since the restart, which shows no sign of a restore."""
        assert not sign_of_restore(self._position, position), "restart rule: another log"
        if restart.has_run_through(self._position, position):
            self._arm()
        if not self.is_armed:
            self.disarm(f"{self._name} may have been stopped or restored while it was down")

    def on_record_stored(self) -> None:
        """Bind the arming to the volume record that has just become durable."""
        self._take_lent_arming()
        self._arm_at_join()
        self._remember()

    # The arming rule.

    def _arm_at_join(self) -> None:
        """Arm a primary that gets a member. That node has had no chance to move on yet."""
        volume, record = self._volume, self._record
        was_alone = self._was_alone
        self._was_alone = volume.commits.stored.alone
        if not (was_alone and volume.is_primary and volume.members()) or volume.is_provisional:
            return
        levels = [volume.failover_level, *(each.terms.failover_level for each in volume.members())]
        if record is not None and self.is_record_trusted and min(levels) >= 1:
            self._arm()
            self._before_join = record

    def _predates_join(self, record: ArbiterRecord) -> bool:
        """Whether the record is still that of another side or time, which no member can claim."""
        before = self._before_join
        if before is None or not (self.is_armed and self._volume.is_primary):
            return False
        is_foreign = not self._is_in_lineage(record)
        return record == before or (is_foreign and record.generation_id == before.generation_id)

    def _send_probe(self) -> None:
        """Ping the members. Their replies show that they had not moved on at the last read."""
        probe, members = self._probe, self._volume.members()
        if probe is None or probe.value != self._value or not self._is_alive(probe):
            pings = {peer.name: (peer.connection_number, peer.ping()) for peer in members}
            self._probe = _Probe(self._value, pings)

    def _is_alive(self, probe: _Probe) -> bool:
        sent = {name: connection for name, (connection, _ping) in probe.pings.items()}
        return sent == {peer.name: peer.connection_number for peer in self._volume.members()}

    def on_pong(self, peer: Peer) -> None:
        probe, peers = self._probe, self._volume.peers
        if probe is None or probe.value != self._value or not self._is_alive(probe):
            return
        if not all(peers[name].live.has_answered(ping) for name, (_, ping) in probe.pings.items()):
            return
        self._probe = None
        if not self._members_are_in_sync():
            return
        if self._record is not None and self._is_in_lineage(self._record):
            self._arm()
        elif self._record is not None and self._has_other_writer(self._record):
            # Until this pong, the writer of an unknown generation could have been a successor.
            self._on_shared()
        if self._is_rewrite_due():
            self._rewrite()

    def on_status(self, peer: Peer, fields: Fields) -> None:
        if fields.has("armed_at") and not peer.is_extra:
            self._lent = peer.connection_number, LentArming.from_frame(fields)
        if fields.has("blockers"):
            keeps = fields.has("keeps_forcing_rule") and fields.flag("keeps_forcing_rule")
            if keeps != self._peer_keeps_forcing_rule:
                self._peer_keeps_forcing_rule = keeps
                self._remember()

    def _arm(self) -> None:
        volume = self._volume
        if self.is_armed or self._is_shared or volume.failed:
            return
        if volume.record.released or volume.is_handing_over:
            return  # the peer got a LEAVE, or is about to get one
        if any(peer.terms.shares_arbiter is False for peer in volume.peers.values()):
            return
        self.is_armed, self._has_seen_restore, self._rearms_from_s = True, False, None
        self._remember()
        volume.emit("FAILOVER_ARMED")

    def disarm(self, reason: str) -> None:
        if self.is_armed or self._rearms_from_s is not None:
            self.is_armed, self._unarmed_why, self._probe = False, reason, None
            self._rearms_from_s = self._before_join = None
            self._remember()
            self._volume.emit("FAILOVER_DISARMED", reason=reason)

    def _remember(self) -> None:
        volume = self._volume
        self._remembered_s = volume.now
        alive_s = volume.now if self.is_armed else self._rearms_from_s
        arming = Arming(
            volume.record.node_id,
            self.is_armed,
            self._serial,
            self._has_seen_restore,
            self._position,
            alive_s if self._peer_keeps_forcing_rule else None,
            restart.fingerprint(volume.commits.stored),
        )
        volume.outbox.add_message(arming)

    # The rewrite rule.

    def _is_rewrite_due(self) -> bool:
        volume, record = self._volume, self._record
        if self._is_shared:
            return False
        if self._pause is not None:
            return not succession.is_recorded(volume)  # the rewrite would erase that evidence
        is_old = volume.now - self._rewritten_s >= REWRITE_INTERVAL_S
        is_right = record is not None and self._is_current(record) and not record.claimed_by
        return volume.is_primary and (is_old or not is_right)

    def _is_record_behind(self) -> bool:
        """Whether this primary could store its current generation in the record, and has not."""
        record = self._record
        if record is None or self._is_current(record) or not self._is_in_lineage(record):
            return False
        is_confirmed = self._is_lone_survivor() or self._members_are_in_sync()
        return self._volume.is_primary and is_confirmed and not self._is_shared

    def _rewrite(self) -> None:
        volume, pause = self._volume, self._pause
        assert self._is_lone_survivor() or self._members_are_in_sync(), "rewrite rule: no evidence"
        generation, tenure = volume.commits.stored.generation, self._tenure()
        writer = self._record.writer if self._record is not None else 0
        if volume.is_primary:
            # A lone survivor names no writer. The primary that it replaced may still count itself
            # as connected, and would take a new writer for another cluster.
            writer = (self._writer or volume.random_id()) if volume.members() else 0
        # `is_paused` outlives a lost record, so that a rebuilt one is still paused.
        paused = self.is_paused if pause is None else pause.paused
        serial = volume.wall_clock_s * SERIALS_PER_S
        record = ArbiterRecord(generation.counter, generation.id, 0, paused, serial, 0, writer)

        def done(result: RegisterResult) -> None:
            if result.swapped:
                self._rewritten_s = volume.now
                self._before_join = None
                if volume.is_primary and volume.members():
                    self._writer, self._writer_tenure = writer, tenure
                self._end_pause(pause)
                if not self.is_armed:
                    self._read()

        self._swap(record, done)

    def _is_lone_survivor(self) -> bool:
        volume, stored = self._volume, self._volume.commits.stored
        is_steady = volume.is_primary and not (volume.is_changing_role or volume.members())
        return is_steady and sole_and_answered(stored.lineage, stored.node_id)

    def _members_are_in_sync(self) -> bool:
        """Whether there are members, and all have stored this generation and share the arbiter."""
        volume, members = self._volume, self._volume.members()
        if not members or volume.is_changing_generation or volume.record.is_follower:
            return False
        if volume.is_provisional:
            return False  # their pongs say nothing about the former member
        return all(
            peer.is_established and peer.confirmed and peer.terms.shares_arbiter for peer in members
        )

    def _is_in_lineage(self, record: ArbiterRecord) -> bool:
        lineage = self._volume.commits.stored.lineage
        return any(entry.id == record.generation_id for entry in lineage)

    def _is_current(self, record: ArbiterRecord) -> bool:
        return record.generation_id == self._volume.commits.generation_id

    # An operator's pause.

    def set_paused(self, number: int, paused: bool, by: str) -> None:
        volume = self._volume
        if self._pause is not None:
            volume.answer(number, refused("VOLUME_BUSY", volume.reason("pause-pending")))
            return
        self._pause = _PauseCommand(number, paused, by, volume.now + PAUSE_TIMEOUT_S)
        self.refresh()

    def _may_pause_in(self, record: ArbiterRecord) -> bool:
        """Whether this node may change `paused` and leave the rest of the record as it is.

        The write raises the serial, which would hide a restored record from the peer. An armed node
        has seen no restore, so it may also use the record that a dead primary did not update.
        """
        return self._is_current(record) or (self.is_armed and self._is_in_lineage(record))

    def _write_pause(self, record: ArbiterRecord, pause: _PauseCommand) -> None:
        def done(result: RegisterResult) -> None:
            if result.swapped:
                self._end_pause(pause)

        if record.paused == pause.paused:
            self._end_pause(pause)
        else:
            self._swap(replace(record, paused=pause.paused), done)

    def _end_pause(self, pause: _PauseCommand | None) -> None:
        if pause is None or pause is not self._pause:
            return
        self._pause = None
        volume = self._volume
        told = volume.reason("FAILOVER_PAUSED" if pause.paused else "FAILOVER_RESUMED", by=pause.by)
        volume.emit(told.name, told, by=pause.by)
        volume.answer(pause.number, granted(told))

    def _pause_refusal(self) -> Verdict:
        if self._error:
            return refused("ARBITER_UNREACHABLE", self._reason("pause-failed", error=self._error))
        return refused("FAILOVER_NO_RECORD", self._reason("pause-unrecorded"))

    # Status.

    def _reason(self, name: str, **fields: object) -> Reason:
        return self._volume.reason(name, engine=self._name, **fields)

    @property
    def advice(self) -> Reason:
        if self._remedy:
            return self._reason("repair-arbiter", remedy=self._remedy)
        if self.shows_peer_ahead and not self._error:
            return self._reason("bring-peer")  # the register answers, and its answer is no
        return self._reason("bring-arbiter")

    def blockers(self) -> list[Blocker]:
        record, found = self._record, []
        if self._error:
            fix = self._reason("kill-daemon" if self._error == _NO_RESULT else "start-majority")
            fix = quoted(advice=self._remedy) if self._remedy else fix
            cause = self._reason("arbiter-error", error=self._error, remedy=fix)
            found.append(Blocker("ARBITER_UNREACHABLE", *cause.words))
        elif self._is_shared:
            found.append(Blocker("RECORD_SHARED", *self._reason("record-shared").words))
        elif record is None and self._has_read:
            cause = self._reason("record-missing" if self._value is None else "record-garbled")
            found.append(Blocker("RECORD_MISSING", *cause.words))
        elif record is not None and not self._is_in_lineage(record):
            cause = self._reason("record-foreign", counter=record.counter)
            found.append(Blocker("RECORD_FOREIGN", *cause.words))
        elif record is not None and record.claimed_by not in (0, self._volume.record.node_id):
            found.append(Blocker("PEER_HAS_CLAIM", *self._reason("peer-has-claim").words))
        if self._has_seen_restore:
            found.append(Blocker("ARBITER_RESTORED", *self._reason("arbiter-restored").words))
        if not self.is_armed:
            cause = self._reason("not-armed", cause=self._unarmed_why)
            found.append(Blocker("NOT_ARMED", *cause.words))
        return found
