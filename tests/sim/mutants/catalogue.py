"""The list of deliberate bugs. Each is one line of the product made wrong.

A mutant names a function by its qualified name, without the module, so it survives a move. `old`
must occur exactly once in the functions of that name. `killed_by` are the rules whose checkers may
find the bug. A mutant that dies of anything else fails its test, since nothing would then be known
about the checkers.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.sim.violation import Rule

#: Seeds within which a mutant must be found.
SEEDS_MAX = 150
PACKAGES = ("repl", "nbdserver")


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug."""

    name: str
    #: `function` or `Class.method`, anywhere in `PACKAGES`.
    function: str
    old: str
    new: str
    killed_by: frozenset[Rule]
    #: In `make test`; the others are slow tests.
    quick: bool = False
    #: The script of `tests/scripts` that leads to the bug, where random seeds would take too long.
    script: str = ""
    #: Without a script: the bug needs seeds with a failover engine.
    needs_engine: bool = False
    #: Without a script: the hunt begins at this seed instead.
    first_seed: int = 0

    def apply(self, root: Path) -> tuple[Path, str]:
        """Return the file under `root` that gets the bug, and its new text.

        Raises ValueError unless the bug applies to exactly one place.
        """
        places = [
            (path, head, body, tail)
            for package in PACKAGES
            for path in sorted((root / package).rglob("*.py"))
            for head, body, tail in self._definitions(path.read_text())
            for _ in range(body.count(self.old))
        ]
        if len(places) != 1:
            raise ValueError(f"{self.name}: {self.function} has {len(places)} times {self.old!r}")
        path, head, body, tail = places[0]
        return path, head + body.replace(self.old, self.new) + tail

    def _definitions(self, text: str) -> Iterator[tuple[str, str, str]]:
        """Yield the text before, of and after each definition of the function."""
        if self.old not in text:
            return
        nodes = [ast.parse(text)]
        for name in self.function.split("."):
            nodes = [
                child for node in nodes for child in node.body if getattr(child, "name", "") == name
            ]
        lines = text.splitlines(keepends=True)
        for node in nodes:
            first, end = node.lineno - 1, node.end_lineno
            yield "".join(lines[:first]), "".join(lines[first:end]), "".join(lines[end:])


def _mutant(name: str, function: str, old: str, new: str, *rules: Rule, **options: Any) -> Mutant:
    return Mutant(name, function, old, new, frozenset(rules), **options)


#: Whoever loses track of where the copies differ is found by one of these.
_DATA = (Rule.DIRTY, Rule.EQUAL, Rule.LEDGER)
#: Two nodes that both continue are found by one of these.
_FORK = (Rule.TWO_PRIMARIES, Rule.LEDGER, Rule.CLAIM)

MUTANTS: tuple[Mutant, ...] = (
    # Intents.
    _mutant(
        "write-without-an-intent",
        "ClientWrites._admit_now",
        "length, write.number):",
        "length, write.number) or True:",
        Rule.ORDER,
        quick=True,
    ),
    _mutant(
        "apply-without-an-intent",
        "Receiver._numbered",
        "if self._volume.intents.touch(offset, length, seq, self._ahead_extents(kind)):",
        "if self._volume.intents.touch(offset, length, seq, self._ahead_extents(kind)) or True:",
        Rule.ORDER,
    ),
    _mutant(
        "apply-a-run-of-writes-without-intents",
        "Receiver.writes",
        "if not intents.touch(offset, length, seq):",
        "if not intents.touch(offset, length, seq) and not length:",
        Rule.ORDER,
        quick=True,
    ),
    _mutant(
        "clear-an-intent-under-a-write-in-flight",
        "Intents.clear_up_to",
        "if last <= number and region not in self.coming",
        "if region not in self.coming",
        Rule.ORDER,
        Rule.DIRTY,
    ),
    _mutant(
        "clear-intents-before-they-are-covered-everywhere",
        "Checkpoints._checkpoint",
        "self._writes.barrier(\n            Waiter.CHECKPOINT, lambda: "
        "self._checkpoint_durable(number, generation, clear_on_peers)\n        )",
        "self._checkpoint_durable(number, generation, clear_on_peers)",
        *_DATA,
    ),
    _mutant(
        "clear-intents-with-the-dirty-bits-only-in-memory",
        "Checkpoints._checkpoint_durable",
        "self._cleared(cleared, with_maps=bool(outside))",
        "self._cleared(cleared, with_maps=False)",
        *_DATA,
    ),
    _mutant(
        "clear-the-intent-of-an-extent-that-is-written-again",
        "Intents.clear_suspects",
        "for region in (*self.hot, *self.coming):",
        "for region in ():",
        Rule.ORDER,
        *_DATA,
    ),
    _mutant(
        "let-no-write-wait-for-room",
        "IntentSlots.takes",
        "admitted = not self.waiting and self._intents.has_free_slots(missing)",
        "admitted = True",
        Rule.BOUND,
    ),
    _mutant(
        "take-the-room-before-it-is-durable",
        "Intents.has_free_slots",
        "taken = len(self.hot) + self.clearing",
        "taken = len(self.hot)",
        Rule.BOUND,
    ),
    _mutant(
        "make-room-before-it-is-covered-everywhere",
        "Checkpoints.free_slots",
        "peer.require_durable(barrier, established=False)",
        "barrier.peer_done(peer.name)",
        *_DATA,
    ),
    _mutant(
        "make-room-with-the-dirty-bits-only-in-memory",
        "Checkpoints._slots_durable",
        "self._cleared(cleared, with_maps=True)",
        "self._cleared(cleared, with_maps=False)",
        *_DATA,
    ),
    _mutant(
        "widen-a-region-without-its-bits",
        "Intents._widen",
        "self._mark(region)",
        "pass",
        Rule.ORDER,
    ),
    _mutant(
        "take-the-data-in-a-trim-for-a-hole",
        "ClientWrites.on_surveyed",
        "write.limit_changes(parts)",
        "write.limit_changes(parts[1:])",
        Rule.ORDER,
        *_DATA,
    ),
    # Long recoveries.
    _mutant(
        "leave-out-a-former-primarys-suspects",
        "owed_by_target",
        "if follows_source and is_long else",
        "if is_long else",
        *_DATA,
    ),
    _mutant(
        "let-the-target-give-way-before-the-source-has-synced",
        "Source.start",
        "if self._form is Form.AS_RESYNC:",
        "if False:",
        Rule.LEDGER,
        script="long-recovery-syncs-its-source-first",
    ),
    # Exact recovery.
    _mutant(
        "write-before-the-receipt",
        "ClientWrites._launch",
        "elif must_know and peer.keeps_log:",
        "elif False:",
        *_DATA,
    ),
    _mutant(
        "write-before-an-absent-members-dirty-bits",
        "ClientWrites._await_dirty_bits",
        "with_maps=True",
        "with_maps=False",
        *_DATA,
    ),
    _mutant(
        "report-writes-without-a-sync",
        "Pinning._begin",
        "volume.syncs.join(lambda: self._on_synced(reports))",
        "self._on_synced(reports)",
        *_DATA,
        Rule.IDENTITY,
    ),
    _mutant(
        "report-writes-that-are-not-on-the-disk",
        "Pinning._begin",
        "self._writes.written_seq(peer)",
        "peer.sent_seq",
        *_DATA,
    ),
    _mutant(
        "forget-the-log-when-the-connection-ends",
        "Receiver.ended",
        "if self._peer.keeps_log:",
        "if False:",
        *_DATA,
        script="exact-recovery-of-a-primary",
    ),
    _mutant(
        "forget-folded-writes", "WriteLog.bound", "folded.mark(offset, length)", "pass", *_DATA
    ),
    _mutant(
        "stay-exact-through-a-crash",
        "Peer.__init__",
        "any(known.is_exact for",
        "any(known.node_id for",
        *_DATA,
    ),
    _mutant(
        "compare-intents-after-one-crash",
        "is_exact",
        "theirs.is_exact is not None and",
        "False and",
        Rule.EXACT,
        quick=True,
    ),
    _mutant(
        "make-intents-dirty-at-a-takeover",
        "Peer.mark_intents_in",
        "if self.is_exact:",
        "if False:",
        Rule.EXACT,
    ),
    _mutant(
        "be-exact-beside-an-unlogged-write",
        "Source._finish",
        "if peer.keeps_log and",
        "if False and",
        Rule.LIVENESS,
        script="write-waits-for-room-through-a-recovery",
    ),
    _mutant(
        "forget-an-abandoned-write",
        "ClientWrites.abandon",
        "self.mark_unwritten()",
        "pass",
        Rule.LIVENESS,
        script="write-waits-for-room-through-a-recovery",
    ),
    _mutant(
        "ignore-the-intents-of-an-eager-primary",
        "Volume._open",
        "(was_eager or trust",
        "(trust",
        *_DATA,
    ),
    _mutant(
        "end-eagerness-before-the-member-knows",
        "Eagerness.check",
        "peer.acked_seq < seq",
        "False",
        *_DATA,
        Rule.LIVENESS,
        script="eager-write-outlives-the-eagerness",
    ),
    # The backing's identity.
    _mutant(
        "write-to-a-pinned-block",
        "Pins._release",
        "not (is_stored or ",
        "True or (is_stored or ",
        Rule.IDENTITY,
    ),
    _mutant(
        "pin-a-block-that-is-written-meanwhile",
        "Pins._release",
        "self._candidates.remove(block)",
        "pass",
        Rule.IDENTITY,
    ),
    _mutant(
        "trust-a-refuted-backing",
        "Volume._open",
        "if trust is Trust.REFUTED:",
        "if False:",
        Rule.IDENTITY,
        *_DATA,
        first_seed=7_000_000,
    ),
    _mutant(
        "forget-writes-that-the-peer-has-not-pinned",
        "Peer.keep_outstanding",
        "if not self.is_leaving:",
        "if False:",
        Rule.IDENTITY,
        *_DATA,
        first_seed=7_000_000,
    ),
    # Two crashes.
    _mutant(
        "give-up-a-source-for-a-bad-sector",
        "Source.target_has",
        "return peer.missed is not None and",
        "return False and",
        Rule.BAD_SECTOR,
        first_seed=7_000_000,
    ),
    _mutant(
        "repair-a-sector-from-a-target-that-lacks-it",
        "_Check._current_there",
        "mask ^= 1 << unit",
        "pass",
        Rule.REPAIR,
        first_seed=6_000_000,
    ),
    _mutant(
        "overwrite-a-listed-difference",
        "spare",
        "blocks.clear(offset, piece_bytes)",
        "pass",
        Rule.LISTED,
        first_seed=7_000_000,
    ),
    _mutant(
        "keep-no-version-of-a-listed-difference",
        "keep_if_overwritten",
        "keep_listed(volume)",
        "pass",
        Rule.LISTED,
        first_seed=7_000_000,
    ),
    # Acknowledgements.
    _mutant(
        "acknowledge-before-the-peer",
        "replicate",
        "        write.waiting += 1\n        peer.awaiting.append((seq, write))",
        "        peer.awaiting.append((seq, write))",
        Rule.LEDGER,
        quick=True,
    ),
    _mutant(
        "acknowledge-before-it-is-applied",
        "Receiver.acknowledge",
        "self._peer.send(Type.ACK, self.applied_seq, ",
        "self._peer.send(Type.ACK, self._last_seq, ",
        Rule.LEDGER,
        Rule.PROTOCOL,
    ),
    _mutant(
        "answer-before-the-mark-is-stored",
        "ClientWrites._may_acknowledge",
        "answered = generation.answered and not self.mark_removals_pending",
        "answered = not self.mark_removals_pending",
        Rule.ORDER,
        quick=True,
    ),
    _mutant(
        "answer-from-the-cache-beside-a-member-that-gives-way",
        "ClientWrites._complete",
        "elif self._recovering_members or write.needs_local_sync:",
        "elif False:",
        Rule.LEDGER,
    ),
    _mutant(
        "answer-a-flush-without-the-peer",
        "Peer.release_durable",
        "while self._barriers and self._barriers[0][0] <= self.durable_seq:",
        "while self._barriers:",
        Rule.LEDGER,
        quick=True,
    ),
    _mutant(
        "answer-a-fua-write-like-any-other",
        "ClientWrites._complete",
        "if write.fua:",
        "if False:",
        Rule.LEDGER,
    ),
    _mutant(
        "answer-a-flush-without-the-own-disk",
        "ClientWrites.barrier",
        "self._volume.syncs.require(barrier.local_done)",
        "barrier.local_done()",
        Rule.LEDGER,
    ),
    _mutant(
        "share-a-sync-that-began-before-the-write",
        "Syncs.require",
        "if not self.unsynced.is_empty:",
        "if not self.unsynced.is_empty and not self._running:",
        Rule.LEDGER,
    ),
    # Dirty maps.
    _mutant(
        "forget-recent-writes-when-the-connection-ends",
        "Peer.keep_outstanding",
        "self.mark_dirty(offset, length)",
        "pass",
        *_DATA,
        quick=True,
    ),
    _mutant(
        "forget-writes-that-an-absent-peer-misses",
        "_mark_for_absent",
        "peer.mark_dirty(offset, length)",
        "pass",
        *_DATA,
    ),
    _mutant(
        "clear-a-map-when-the-peer-connects",
        "Session.up",
        "self.peer.move(Phase.HANDSHAKE)",
        "self.peer.move(Phase.HANDSHAKE); self._volume.maps.dirty[self.peer.name].clear_all()",
        *_DATA,
    ),
    # Copies and comparisons.
    _mutant(
        "leave-out-the-targets-own-intents",
        "owed_by_target",
        "[dirty, suspect]",
        "[dirty]",
        *_DATA,
    ),
    _mutant(
        "leave-out-the-sources-own-intents",
        "owed_by_source",
        "[remaining, suspect]",
        "[remaining]",
        *_DATA,
    ),
    _mutant(
        "send-a-chunk-after-the-write-that-made-it-stale",
        "Source.write_launched",
        "chunk.stale = True",
        "chunk.stale = False",
        *_DATA,
    ),
    _mutant(
        "trust-the-cursor-of-a-resync",
        "Source._again",
        "todo.mark(chunk.offset, chunk.length)",
        "self._done(chunk.offset, chunk.length)",
        *_DATA,
    ),
    _mutant(
        "let-overlapping-writes-pass-each-other",
        "Ranges.claim",
        "if (index and ends[index - 1] > start) or (index < len(starts) and starts[index] < end):",
        "if False:",
        *_DATA,
    ),
    _mutant(
        "let-the-disk-reorder-overlapping-operations",
        "Order.add",
        "if claim.changes or self.changing:",
        "if False:",
        *_DATA,
    ),
    _mutant(
        "sync-before-earlier-writes-have-ended",
        "Order.add_sync",
        "if earlier.holds_sync:",
        "if earlier.holds_sync and not earlier.changes:",
        *_DATA,
        Rule.PROTOCOL,
    ),
    _mutant(
        "sync-before-earlier-frames-have-begun",
        "Applier.sync_asked",
        "self._before_sync = len(self._waiting)",
        "self._before_sync = 0",
        *_DATA,
        Rule.PROTOCOL,
    ),
    _mutant(
        "acknowledge-a-frame-in-flight-behind-one-that-has-ended",
        "Applier._on_ended",
        "and self._started[0].ended:",
        "and (self._started[0].ended or self._started[0].changes):",
        *_DATA,
    ),
    _mutant(
        "find-no-difference-in-a-comparison",
        "Applier._compare",
        "if mine != theirs:",
        "if False:",
        *_DATA,
    ),
    _mutant(
        "take-frames-while-one-waits-for-its-commit",
        "Receiver._process",
        "while self._inbox and not self._held and self.is_alive:",
        "while self._inbox and self.is_alive:",
        Rule.ORDER,
        Rule.PROTOCOL,
        *_DATA,
    ),
    _mutant(
        "take-a-run-of-writes-while-one-waits-for-its-commit",
        "Receiver.writes",
        "if self._held or self._inbox or not peer.receiving:",
        "if not peer.receiving:",
        Rule.ORDER,
        Rule.PROTOCOL,
        Rule.LEDGER,
        Rule.EQUAL,
    ),
    _mutant(
        "judge-membership-once-for-ever",
        "Peer.is_member",
        "if record is not self._judged[0] or stored is not self._judged[1]:",
        "if self._judged[0] is None:",
        *_DATA,
        Rule.PROTOCOL,
        Rule.ORDER,
    ),
    _mutant(
        "overwrite-a-payload-that-is-still-needed",
        "PeerConnection._make_room",
        "if self._start == self._end and not self._kept:",
        "if self._start == self._end:",
        *_DATA,
    ),
    _mutant(
        "take-a-frame-with-a-wrong-checksum",
        "decode_frames",
        "if found != checksum:",
        "if False:",
        Rule.LEDGER,
        Rule.EQUAL,
        Rule.PROTOCOL,
    ),
    # Generations.
    _mutant(
        "give-a-generation-before-it-is-stored",
        "Peer.send",
        "generation = volume.commits.generation_id",
        "generation = volume.record.generation.id if volume.record.lineage else 0",
        Rule.ORDER,
    ),
    _mutant(
        "confirm-a-generation-before-it-is-stored",
        "Target.on_generation",
        "volume.commits.request(lambda: self._generation_stored(entries[0].id))",
        "volume.commits.request(); self._generation_stored(entries[0].id)",
        Rule.ORDER,
    ),
    _mutant(
        "answer-before-the-loss-is-stored",
        "Generations._lose_synced",
        "volume.commits.request(lambda: self._lose_stored(absent), with_maps=True)",
        "self._lose_stored(absent); volume.commits.request(with_maps=True)",
        Rule.ORDER,
        Rule.CONVERGENCE,
    ),
    _mutant(
        "go-on-alone-without-a-sync",
        "Generations.lose",
        "self._sync(lambda: self._lose_synced(lost, permit, agreed))",
        "self._lose_synced(lost, permit, agreed)",
        Rule.LEDGER,
    ),
    _mutant(
        "promote-without-a-sync",
        "Generations.promote",
        "self._sync(lambda: self._promote_synced(origin, permit, then, asked))",
        "self._promote_synced(origin, permit, then, asked)",
        Rule.LEDGER,
    ),
    _mutant(
        "join-without-a-sync-at-the-target",
        "Generations._join_durable",
        "elif here[0] and peer.durable_seq >= wanted:",
        "elif here[0]:",
        Rule.LEDGER,
        Rule.DIRTY,
    ),
    # Roles.
    _mutant(
        "resume-alone-while-a-member-is-out-of-reach",
        "may_resume_alone",
        "return volume.is_sole_survivor and not (volume.superseded or has_to_wait(volume))",
        "return not (volume.superseded or has_to_wait(volume))",
        Rule.TWO_PRIMARIES,
        Rule.KEPT,
        Rule.LEDGER,
        Rule.CONVERGENCE,
    ),
    _mutant(
        "agree-to-a-promotion-while-primary",
        "Roles._objection",
        "if volume.is_primary:",
        "if False:",
        Rule.TWO_PRIMARIES,
        Rule.PROTOCOL,
        Rule.ORDER,
    ),
    _mutant(
        "keep-a-release-after-contact",
        "record_handshake",
        "volume.record = volume.record.void_grant()",
        "pass",
        Rule.TWO_PRIMARIES,
        Rule.KEPT,
        Rule.LEDGER,
        Rule.CONVERGENCE,
    ),
    _mutant(
        "promote-an-inconsistent-copy",
        "_record_refusal",
        "if record.inconsistent:",
        "if False:",
        Rule.INCONSISTENT,
        Rule.LEDGER,
    ),
    _mutant(
        "promote-without-evidence",
        "_evidence",
        "if record.holds_release:",
        "if True:",
        Rule.TWO_PRIMARIES,
        Rule.KEPT,
        Rule.LEDGER,
        quick=True,
    ),
    _mutant(
        "forget-that-a-loss-of-power-took-the-cache",
        "VolumeRecord.open",
        "cache_lost=self.cache_lost or (rebooted and not self.clean),",
        "cache_lost=self.cache_lost,",
        Rule.LEDGER,
    ),
    _mutant(
        "forget-that-the-process-crashed",
        "_is_recovery_source",
        "return not mine.crashed",
        "return mine.crashed",
        Rule.LEDGER,
    ),
    _mutant(
        "forget-that-this-copy-failed",
        "VolumeRecord.mark_failed",
        "inconsistent=True, everything_suspect=True, is_primary=False, source_generation=0",
        "is_primary=False, source_generation=0",
        Rule.ORDER,
        *_DATA,
    ),
    _mutant(
        "give-up-a-copy-before-the-other-one-is-durable",
        "FullResync.poll",
        "if self._volume.record.inconsistent:",
        "if True:",
        Rule.LEDGER,
    ),
    _mutant(
        "give-up-a-copy-as-soon-as-the-connection-ends",
        "FullResync.poll",
        "self._step = _Step.DISCONNECTED",
        "self._invalidate()",
        Rule.LEDGER,
    ),
    # Who the peer is.
    _mutant(
        "a-blank-peer-is-evidence",
        "needs_confirmation",
        "return lost_history and overwrites_peer",
        "return False and overwrites_peer",
        Rule.STALE,
        Rule.LEDGER,
    ),
    _mutant(
        "forget-the-old-token-before-the-peer-has-the-new",
        "TokenRenewal.tick",
        "tokens=(self._offered, *known.tokens)",
        "tokens=(self._offered,)",
        Rule.CONVERGENCE,
    ),
    # Claims.
    _mutant(
        "no-serial-check",
        "RegisterArbiter._observe",
        "elif record.serial < self._serial or (",
        "elif (",
        *_FORK,
        script="failover-restore-erases-a-claim",
    ),
    _mutant(
        "count-serials-from-one-after-a-wipe",
        "RegisterArbiter._rewrite",
        "serial = volume.wall_clock_s * SERIALS_PER_S",
        "serial = 0",
        *_FORK,
        script="failover-restore-after-a-wipe",
    ),
    _mutant(
        "own-claim-reused",
        "RegisterArbiter._claim",
        "handshakes = volume.handshakes_decided",
        "handshakes = volume.handshakes_decided\n"
        "        if record.claimed_by:\n"
        "            return self._claimant.on_claim_granted(claim, self._name)",
        *_FORK,
        script="failover-own-claim-is-written-again",
    ),
    _mutant(
        "claim-outlives-a-handshake",
        "RegisterArbiter._on_claimed",
        "is_void = volume.handshakes_decided != handshakes",
        "is_void = False",
        *_FORK,
        script="failover-handshake-voids-a-claim",
        quick=True,
    ),
    _mutant(
        "rewrite-without-a-pong",
        "RegisterArbiter._act",
        "self._send_probe()",
        "self._rewrite() if self._is_rewrite_due() else self._send_probe()",
        *_FORK,
        script="failover-primary-thawed",
    ),
    _mutant(
        "armed-at-start",
        "RegisterArbiter.__init__",
        "self.is_armed = self.is_paused = False",
        "self.is_armed, self.is_paused = True, False",
        *_FORK,
        script="failover-unarmed-after-a-start",
    ),
    _mutant(
        "armed-after-leave",
        "Parts.on_record_stored",
        "if self.failover is not None and new.released:",
        "if False:",
        *_FORK,
        script="failover-unarmed-after-a-leave",
    ),
    _mutant(
        "continue-without-a-claim",
        "Permits.permit",
        "if permit or peer.shares_arbiter:",
        "if permit:",
        *_FORK,
        needs_engine=True,
    ),
    _mutant(
        "claim-over-the-peers-claim",
        "RegisterArbiter._may_claim",
        "return record.claimed_by in (0, me)",
        "return True",
        *_FORK,
        Rule.KEPT,
        needs_engine=True,
    ),
    _mutant(
        "claim-right-after-a-long-pause",
        "Failover.wanted_claim",
        "if self._process_pause.may_be_replaced:",
        "if False:",
        *_FORK,
        Rule.KEPT,
        script="failover-operator-replaces-a-frozen-primary",
    ),
    _mutant(
        "take-over-too-late",
        "Failover._is_silent",
        "return silent_s >= wait_s",
        "return silent_s >= wait_s + volume.timeouts.peer_timeout_s",
        Rule.LIVENESS,
        needs_engine=True,
    ),
    # A restored arbiter.
    _mutant(
        "trust-a-log-that-has-grown-again",
        "sign_of_restore",
        "if revisions > entries:",
        "if False:",
        *_FORK,
        script="failover-restore-of-the-last-record",
    ),
    _mutant(
        "trust-another-cluster-id",
        "sign_of_restore",
        "if now.cluster_id != seen.cluster_id:",
        "if False:",
        *_FORK,
        script="failover-restore-with-a-new-token",
    ),
    _mutant(
        "trust-a-lower-revision",
        "sign_of_restore",
        "if now.revision_before < seen.revision_before:",
        "if False:",
        *_FORK,
        script="failover-restore-lowers-the-revision",
    ),
    _mutant(
        "trust-a-lower-term",
        "sign_of_restore",
        "if 0 < now.term < seen.term:",
        "if False:",
        *_FORK,
        script="failover-restore-lowers-the-term",
    ),
    _mutant(
        "inherit-no-position",
        "RegisterArbiter.__init__",
        "= inherited.position,",
        "= None,",
        *_FORK,
        script="failover-restore-of-the-last-record",
    ),
    _mutant(
        "no-position-after-a-claim",
        "RegisterArbiter._swap",
        "needs_fresh_position=bool(record.claimed_by)",
        "needs_fresh_position=False",
        *_FORK,
        script="failover-restore-and-lost-positions",
    ),
    _mutant(
        "grant-at-once-without-a-position",
        "RegisterArbiter._on_claimed",
        "self._blind_claims < BLIND_CLAIMS_MAX",
        "False",
        *_FORK,
        script="failover-restore-and-lost-positions",
    ),
    _mutant(
        "pong-outlives-a-restore",
        "RegisterArbiter._on_restored",
        "self._probe = None",
        "pass",
        *_FORK,
        script="failover-restore-before-a-late-pong",
    ),
    _mutant(
        "never-grant-without-a-position",
        "RegisterArbiter._on_claimed",
        "self._blind_claims += 1",
        "pass",
        Rule.LIVENESS,
        script="failover-without-positions",
    ),
    _mutant(
        "arm-with-a-position-from-before-a-restore",
        "RegisterArbiter._read",
        "may_arm), may_arm)",
        "may_arm), False)",
        Rule.LIVENESS,
        script="failover-restore-in-sync",
    ),
    # The lease.
    _mutant(
        "read-without-a-lease",
        "ClientWrites.read",
        "elif volume.reads_wait:",
        "elif False:",
        Rule.LEASE,
        script="failover-primary-isolated",
        quick=True,
    ),
    _mutant(
        "flush-without-a-lease",
        "ClientWrites.flush",
        "elif self._volume.reads_wait:",
        "elif False:",
        Rule.TWO_PRIMARIES,
        script="failover-primary-isolated",
    ),
    _mutant(
        "count-the-pong-of-a-handshake",
        "Lease.ping",
        "if peer.phase in AGREED and",
        "if peer.connected and",
        Rule.LEASE,
        script="failover-pong-of-a-handshake",
    ),
    _mutant(
        "take-over-without-waiting",
        "Failover._is_silent",
        "return silent_s >= wait_s",
        "return silent_s >= wait_s or not peer.connected",
        Rule.LEASE,
        Rule.TWO_PRIMARIES,
        needs_engine=True,
    ),
    # Pacemaker.
    _mutant(
        "take-over-without-fencing",
        "ManagedFailover.promote",
        " and self.arbiter.is_peer_stopped",
        "",
        *_FORK,
        script="pacemaker-fencing-off",
    ),
    _mutant(
        "use-a-fencing-unarmed",
        "FenceArbiter.is_peer_stopped",
        "self.is_armed and ",
        "",
        *_FORK,
        script="pacemaker-unarmed-after-a-stop",
    ),
    _mutant(
        "use-an-old-fencing",
        "FenceArbiter.on_pong",
        "self._outlived_stops = probe.view.stops",
        "pass",
        *_FORK,
        script="pacemaker-old-fencing",
    ),
    _mutant(
        "allow-arming-during-a-fencing",
        "FenceArbiter.on_pong",
        "probe.view.is_fencing or ",
        "",
        *_FORK,
        script="pacemaker-late-report",
    ),
    _mutant(
        "arm-without-being-allowed",
        "FenceArbiter._arm_if_allowed",
        " == self._was_allowed_on",
        "",
        *_FORK,
        script="pacemaker-late-report",
    ),
    _mutant(
        "consent-and-stay-armed",
        "FenceArbiter._consent",
        'self.disarm(f"it lets {peer.name} continue without it")',
        "pass",
        *_FORK,
        script="pacemaker-link-cut",
    ),
    _mutant(
        "continue-without-consent",
        "FenceArbiter._claim",
        "elif answer == YES:",
        "elif True:",
        *_FORK,
        script="pacemaker-fencing-off",
    ),
    # Forwarding.
    _mutant(
        "release-a-claim-before-it-is-heard",
        "Hosting.reply",
        "self._answered.append(entry)",
        "self._answered.append(entry); self._order.release(entry)",
        Rule.REPLAY,
        script="forward-lost-reply",
        quick=True,
    ),
    _mutant(
        "replay-an-overwritten-write",
        "AbsenceLog.overlaps",
        ">= 0",
        "< -1",
        Rule.REPLAY,
        script="forward-overwritten",
    ),
    _mutant(
        "hide-a-new-writer",
        "Gateway._go_without_peer",
        "has_new_writer = True",
        "has_new_writer = False",
        Rule.REPLAY,
        script="forward-client-moves",
    ),
    _mutant(
        "first-write-without-asking-the-peer",
        "Gateway.request",
        "True, self._random_id()",
        "True, 0",
        Rule.REPLAY,
        script="forward-client-moves-on-a-slow-link",
    ),
    _mutant(
        "trust-the-account-of-a-new-worker",
        "History.has_gap",
        "entry.counter <= accounted_after",
        "False",
        Rule.REPLAY,
        script="forward-client-moves-and-primary-restarts",
    ),
    _mutant(
        "go-on-in-a-generation-that-the-peer-knows",
        "Gateway._try_without_peer",
        "view.lineage[0].id != self._told_id",
        "True",
        Rule.REPLAY,
        script="forward-client-moves-from-a-node-that-was-behind",
    ),
    _mutant(
        "welcome-before-the-old-session-has-ended",
        "Gateway._advance",
        " and not self._hosted_running",
        "",
        Rule.REPLAY,
        Rule.OPS,
        Rule.PROTOCOL,
        script="forward-new-link-beside-a-hung-disk",
    ),
    _mutant(
        "answer-the-peer-alone-without-a-sync",
        "Gateway._hosted_done",
        "if self._alone and",
        "if False and",
        Rule.UNSEEN_LOSS,
        script="forward-lone-primary-loses-power",
    ),
    _mutant(
        "ride-through-lose-data",
        "Gateway._prepare_route",
        "if loss is not None:",
        "if False:",
        Rule.UNSEEN_LOSS,
        script="forward-lose-data",
    ),
    _mutant(
        "ride-through-a-discarded-history",
        "History.loss_in",
        "if self._seen and all(",
        "if False and all(",
        Rule.UNSEEN_LOSS,
        script="forward-split-brain",
    ),
    _mutant(
        "forward-a-block-device",
        "Gateway._close_stranded",
        "if each.pinned",
        "if False",
        Rule.PINNED,
        script="forward-block-device",
    ),
    _mutant(
        "close-every-client-at-a-demotion",
        "Gateway._close_stranded",
        "if each.pinned",
        "if True",
        Rule.RIDES,
        script="forward-switch-and-kill",
    ),
    _mutant(
        "keep-the-requests-of-a-client-that-left",
        "Gateway.disconnect",
        "self._release_departed()",
        "pass",
        Rule.KEPT_REQUESTS,
        script="forward-no-primary",
    ),
    _mutant(
        "never-replay-to-the-peer",
        "Gateway._on_welcome",
        "self._start_kept()\n        self._send(Ready())\n        self._announce_writers()",
        "self._send(Ready())",
        Rule.CONVERGENCE,
        Rule.LIVENESS,
        first_seed=3_000_100,
    ),
    # Verify and repair.
    _mutant(
        "compare-a-piece-without-its-reservation",
        "Pieces.check",
        "self._writes.reserve(check.reservation)",
        "check.reservation.granted()",
        Rule.FALSE_DIFFERENCE,
        Rule.REPAIR,
        first_seed=5_000_700,
    ),
    _mutant(
        "write-a-repair-after-its-term",
        "Replica._prepare_write",
        "if is_valid():",
        "if True:",
        Rule.REPAIR,
        first_seed=5_000_700,
    ),
    _mutant(
        "give-up-a-reservation-without-a-cancel",
        "Pair.end_term",
        "self.peer.send(Type.VERIFY_CANCEL)",
        "pass",
        Rule.REPAIR,
        first_seed=5_000_700,
    ),
    _mutant(
        "report-a-repair-before-its-sync",
        "Replica._prepare_write",
        "volume.syncs.request(lambda: on_durable(result))",
        "on_durable(result)",
        Rule.MISSED_DIFFERENCE,
        first_seed=5_000_700,
    ),
    _mutant(
        "skip-a-hole-that-only-one-replica-has",
        "Sweep._on_read",
        "min(here.hole_end, there.hole_end)",
        "max(here.hole_end, there.hole_end)",
        Rule.MISSED_DIFFERENCE,
        first_seed=5_000_700,
    ),
    _mutant(
        "move-the-cursor-over-an-open-check",
        "Sweep._on_read",
        "chunk.pending += len(spans)",
        "pass",
        Rule.MISSED_DIFFERENCE,
        first_seed=5_000_700,
    ),
    _mutant(
        "repair-in-the-wrong-direction",
        "_Check._on_compared",
        "self._source_id != self._pair.peer.node_id",
        "self._source_id == self._pair.peer.node_id",
        Rule.REPAIR,
        first_seed=5_000_700,
    ),
    # Growing.
    _mutant(
        "grow-without-zeroing",
        "Resizing._work",
        "done, is_confirmed)",
        "done, is_confirmed and is_check)",
        Rule.LEDGER,
        Rule.DIRTY,
        Rule.EQUAL,
        first_seed=4_000_100,
    ),
    _mutant(
        "follow-a-size-without-a-check",
        "Resizing._prepare",
        "is_confirmed or self._may_take(size_bytes)",
        "True",
        Rule.BLANK,
        first_seed=4_000_100,
    ),
    _mutant(
        "take-a-confirmation-for-both-nodes",
        "Growth._ask",
        "peer.name in self._command.overwrite",
        "bool(self._command.overwrite)",
        Rule.BLANK,
        first_seed=4_000_100,
    ),
    _mutant(
        "serve-a-size-that-a-member-lacks",
        "Growth.update",
        " and self._smaller_peer() is None",
        "",
        Rule.SIZE,
        first_seed=4_000_100,
    ),
    _mutant(
        "forget-the-bitmaps-in-a-grow",
        "Bitmap.resize",
        "self._changed = set(self._pages)",
        "pass",
        Rule.DIRTY,
        Rule.ORDER,
        first_seed=4_000_100,
    ),
    _mutant(
        "trust-wider-intents-before-they-are-stored",
        "Intents._mark",
        " and not self._is_resizing",
        "",
        Rule.ORDER,
        first_seed=4_000_225,
    ),
    # Fitness.
    _mutant(
        "withdraw-and-stay-armed",
        "GivingWay._withdraw",
        "volume.hooks.on_withdrawing()",
        "pass",
        Rule.CLAIM,
        script="fitness-grant-is-not-stored",
    ),
    _mutant(
        "withdraw-without-a-grant",
        "_grant",
        '{"grants": withdrawal.generation_id, "by": withdrawal.by}',
        "{}",
        Rule.LIVENESS,
        script="fitness-primary-hangs",
    ),
    _mutant(
        "ignore-a-hung-commit",
        "Examination._disk_trouble",
        "disk.wait_s > timeout_s",
        "False",
        Rule.LIVENESS,
        script="fitness-primary-hangs",
    ),
    _mutant(
        "give-way-to-a-stuck-peer",
        "GivingWay.is_due",
        "is_only_slow and volume.disk.wait_s >= WAIT_RATIO * theirs.wait_s",
        "True",
        Rule.LIVENESS,
        script="fitness-both-hang",
    ),
    _mutant(
        "give-way-while-paused",
        "Readiness.would_serve",
        "self._failover.arbiter.is_paused or peer.name in self._paused_on",
        "False",
        Rule.LIVENESS,
        script="fitness-paused",
    ),
    _mutant(
        "claim-with-an-unproven-disk",
        "Failover.wanted_claim",
        " and self._is_disk_proven()",
        "",
        Rule.LIVENESS,
        script="fitness-stuck-secondary-never-claims",
    ),
    _mutant(
        "keep-a-slow-secondary",
        "SlowPeers._is_too_slow",
        "slow_s >= PATIENCE_S or ",
        "",
        Rule.LIVENESS,
        script="fitness-slow-secondary",
    ),
    # The metadata file.
    _mutant(
        "overwrite-the-newest-superblock",
        "Metadata._write_record",
        "slot = 1 - self._newest_slot",
        "slot = self._newest_slot",
        Rule.METADATA,
        Rule.LINEAGE,
    ),
    _mutant(
        "skip-the-sync-of-the-superblock",
        "Metadata._write_record",
        "        self._file.sync()\n        self._newest_slot = slot",
        "        self._newest_slot = slot",
        Rule.METADATA,
        Rule.LEDGER,
        Rule.DIRTY,
        Rule.LINEAGE,
        Rule.PROTOCOL,
    ),
)
