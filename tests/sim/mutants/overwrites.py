"""The deliberate bugs in the rules for a write that replaces listed damage."""

from __future__ import annotations

from tests.sim.mutants.mutant import Edit, Mutant
from tests.sim.violation import Rule


def _bug(name: str, case: str, edit: Edit, rule: Rule) -> Mutant:
    cases = "tests.sim.healing.overwrite_cases"
    return Mutant(name, *edit, frozenset([rule]), case=case, cases=cases)


MUTANTS: tuple[Mutant, ...] = (
    _bug(
        "overwrite-damage-without-asking-the-newcomer",
        "a_newcomer_supplies_the_block",
        Edit("Overwrites._damage_for_newcomer", "return self._own_damage(span)", "return []"),
        Rule.SPREAD,
    ),
    _bug(
        "disconnect-a-newcomer-after-its-rescue",
        "a_newcomer_stays_connected_for_the_next_block",
        Edit("LocalReplica._unreached_by", "None if source is volume.extra else ", ""),
        Rule.CONVERGENCE,
    ),
    _bug(
        "overwrite-damage-although-the-newcomer-has-joined",
        "a_newcomer_joins_while_it_is_asked",
        Edit("Overwrites.tick", "self._ask_peers(question.span, then)", "then()"),
        Rule.SPREAD,
    ),
    _bug(
        "let-each-overwrite-wait-for-a-hung-newcomer",
        "a_hung_newcomer_holds_up_only_the_first_write",
        Edit("Overwrites._damage_for_newcomer", " or self._question is not None", ""),
        Rule.LIVENESS,
    ),
    _bug(
        "overwrite-damage-beside-a-peer-without-the-snapshot",
        "a_peer_without_the_snapshot_supplies_the_block",
        Edit("Overwrites._damage_for_peers", "self.has_snapshots()", "False"),
        Rule.SPREAD,
    ),
    _bug(
        "overwrite-the-damage-of-the-only-node-with-the-snapshot",
        "a_primary_without_the_snapshot_supplies_the_block",
        Edit("Overwrites._damage_for_peers", " + self._partial_writes.damage_elsewhere(span)", ""),
        Rule.SPREAD,
    ),
    _bug(
        "let-one-write-damage-both-copies-of-a-snapshot",
        "one_write_replaces_damage_of_both_replicas",
        Edit("Overwrites.judge", "self._damage_for_peers(span) or ", ""),
        Rule.SPREAD,
    ),
    _bug(
        "drop-the-good-block-of-a-heal-without-room",
        "no_disk_has_room_for_the_heals",
        Edit("LocalReplica._prepare_write", "self._supply_snapshots(request)", "pass"),
        Rule.SPREAD,
    ),
    _bug(
        "end-the-heals-of-a-write-at-a-full-disk",
        "a_resync_target_supplies_two_heals_without_room",
        Edit("Check._fail_to_write", " or self._aim.outlasts_full_disk", ""),
        Rule.SPREAD,
    ),
    _bug(
        "let-a-full-secondary-leave-without-its-good-blocks",
        "a_full_secondary_leaves_before_the_second_overwrite",
        Edit(
            "Overwrites._supply_full_replicas", "if self._has_failed_heal(peer, span)", "if False"
        ),
        Rule.SPREAD,
    ),
    _bug(
        "supply-a-full-secondary-at-each-trim",
        "a_trim_waits_only_for_its_own_blocks",
        Edit("Overwrites.heal", "if has_rests or not is_trim:", "if True:"),
        Rule.LIVENESS,
    ),
    _bug(
        "remove-the-digest-of-damage-on-a-full-disk",
        "a_write_is_abandoned_on_a_full_disk",
        Edit("GuardedWrites._needs_room", "if write.kind is WriteKind.TRIM:", "if True:"),
        Rule.ACCUSED,
    ),
)
