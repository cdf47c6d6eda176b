"""The deliberate bugs in the rules of three replicas, in the order of their page."""

from __future__ import annotations

from tests.sim.mutants.mutant import DATA, FORK, Edit, Mutant
from tests.sim.violation import Rule

_RULES = frozenset({*DATA, *FORK, Rule.LEASE, Rule.FOLLOWER})


def _bug(name: str, case: str, edit: Edit, *also: Edit, rules: frozenset[Rule] = _RULES) -> Mutant:
    return Mutant(name, *edit, rules, case=case, cases="tests.sim.three.cases", also=also)


def _snapshot_bug(name: str, case: str, edit: Edit) -> Mutant:
    cases = "tests.sim.three.snapshot_cases"
    return Mutant(name, *edit, frozenset({Rule.SNAPSHOT_KEPT}), case=case, cases=cases)


def _successor_bug(name: str, case: str, edit: Edit) -> Mutant:
    cases = "tests.sim.three.promoted_cases"
    return Mutant(name, *edit, frozenset({Rule.TWO_PRIMARIES}), case=case, cases=cases)


def _setback_bug(name: str, case: str, edit: Edit, *rules: Rule) -> Mutant:
    return Mutant(name, *edit, frozenset(rules), case=case, cases="tests.sim.three.setback_cases")


def _advice_bug(name: str, case: str, edit: Edit, rule: Rule) -> Mutant:
    cases = "tests.sim.three.advised_cases"
    return Mutant(name, *edit, frozenset({rule}), case=case, cases=cases)


_FOLLOWER_MAY_BE_PROMOTED = Edit("_follower_refusal", "not volume.record.is_follower", "True")
_ANY_NODE_SERVES_ITS_EXTRA = Edit(
    "VolumeState.may_serve_third", "return is_serving and", "return not is_serving or"
)
_ANY_NODE_MAY_LEAD = Edit("Third._objection", "may_lead and is_free", "is_free")
_SPLIT = frozenset({Rule.CONVERGENCE, Rule.KEPT})

MUTANTS: tuple[Mutant, ...] = (
    # Naming.
    _bug(
        "reply-without-the-follower",
        "a_write_waits_for_the_follower",
        Edit("replicate", "if peer.is_named:", "if peer.is_member:"),
    ),
    _bug(
        "flush-without-the-follower",
        "a_flush_waits_for_the_follower",
        Edit("ClientWrites.barrier", "self._volume.named()", "self._volume.members()"),
    ),
    _bug(
        "no-sync-for-a-write-that-waits-for-the-follower",
        "a_write_that_waits_for_the_follower_is_synced_if_the_secondary_is_lost",
        Edit("ClientWrites.lost", "write not in awaiting_peer", "False"),
    ),
    # No vote.
    _bug(
        "follower-takes-over",
        "a_follower_that_is_cut_off_stays_passive",
        Edit("takeover_refusal", " or _follower_refusal(volume) or join_refusal(volume)", ""),
        Edit("RegisterArbiter._members_are_in_sync", " or volume.record.is_follower", ""),
        Edit("Parts.on_record_stored", "new.is_follower", "False"),
    ),
    _bug(
        "stay-away-from-the-returning-member",
        "an_outdated_member_returns_to_the_primary_that_the_settings_had_dropped",
        Edit("Third.refuse_decision", "if self._is_awaited_member(peer):", "if False:"),
        rules=frozenset({Rule.CONVERGENCE}),
    ),
    _bug(
        "follower-ends-an-outdated-mark",
        "an_outdated_member_stays_outdated_beside_an_equal_follower",
        Edit("Source._stays_outdated", "volume.record.outdated and", "False and"),
        rules=frozenset({Rule.LEDGER}),
    ),
    _bug(
        "stay-away-from-the-returning-source",
        "an_inconsistent_member_returns_to_the_source_that_the_settings_had_dropped",
        Edit("Third._is_awaited_member", " or self._lacks_source(theirs)", ""),
        rules=frozenset({Rule.CONVERGENCE}),
    ),
    _bug(
        "follower-is-a-source",
        "a_former_primary_is_not_promoted_beside_the_follower",
        Edit("Third._objection", "volume.record.is_follower and", "False and"),
        _ANY_NODE_MAY_LEAD,
    ),
    _bug(
        "promote-on-the-followers-consent",
        "a_former_primary_is_not_promoted_beside_the_follower",
        Edit(
            "_evidence",
            "    survives = ",
            "    if volume.contact.has_heard_third:\n"
            '        return Evidence(granted(volume.third.reason("peer-agreed")))\n'
            "    survives = ",
        ),
    ),
    _bug(
        "grant-to-the-follower",
        "a_clean_stop_releases_only_the_secondary",
        Edit(
            "Third.tick",
            "volume = self._volume",
            "volume = self._volume\n"
            "        if volume.record.is_follower and not self._peer.connected:\n"
            "            volume.change_record(volume.record.take_grant())",
        ),
        _FOLLOWER_MAY_BE_PROMOTED,
        Edit("_evidence", "if removed:", "if False:"),
        Edit("_evidence", "is_grant_unrecorded(volume)", "False"),
    ),
    _bug(
        "lease-from-the-follower",
        "a_primary_that_reaches_only_the_follower_serves_nothing",
        Edit(
            "Lease._renew",
            "self._ends_s[peer.name] =",
            "self._ends_s[next(iter(self._volume.peers))] =",
        ),
    ),
    _bug(
        "probe-the-follower",
        "the_follower_does_not_arm_a_replaced_primary",
        Edit(
            "RegisterArbiter._members_are_in_sync",
            "self._volume.members()",
            "[each for each in self._volume.named() if each.connected]",
        ),
        Edit(
            "RegisterArbiter._send_probe",
            "self._volume.members()",
            "[each for each in self._volume.named() if each.connected]",
        ),
        Edit(
            "RegisterArbiter._is_alive",
            "self._volume.members()",
            "self._volume.named() if peer.connected",
        ),
        Edit(
            "RegisterArbiter.on_pong",
            "self._volume.peers",
            "{each.name: each for each in self._volume.others()}",
        ),
        Edit("RegisterArbiter._act", "claim is not None", "claim and self.is_armed"),
    ),
    # The third-node rule.
    _bug(
        "peer-dead-without-the-third",
        "peer_dead_waits_for_a_third_node_that_is_cut_off",
        Edit("_has_answered", "since_s = third", "return True\n    since_s = third"),
    ),
    _bug(
        "peer-dead-beside-a-better-third",
        "peer_dead_is_refused_beside_a_third_node_that_serves",
        Edit("_better_claim_refusal", "if sighting is None or", "if True or"),
    ),
    _bug(
        "peer-dead-on-an-old-answer",
        "peer_dead_needs_an_answer_that_is_newer_than_the_command",
        Edit("_has_answered", " and sighting.connected_s >= since_s", ""),
    ),
    # The settings.
    _bug(
        "settings-remove-the-follower-at-once",
        "a_follower_that_is_removed_has_every_write_until_it_is_dropped",
        Edit("Third.on_placed", " and not volume.needs_third", ""),
        Edit("is_announced", "return confirmed.issuperset", "return True or confirmed.issuperset"),
    ),
    _bug(
        "settings-replace-a-member",
        "a_member_that_is_removed_stays_until_it_has_made_way",
        Edit("Third._may_replace_peer", "return is_left_behind and", "return True and"),
    ),
    # Announcement.
    _bug(
        "reply-before-all-stored",
        "replies_wait_until_the_secondary_has_stored_the_drop",
        Edit("is_announced", "return confirmed.issuperset", "return True or confirmed.issuperset"),
    ),
    _bug(
        "replies-wait-for-a-dropped-replica",
        "replies_go_on_when_the_follower_dies_before_it_confirms_the_swap",
        Edit("Following.on_record_stored", "_is_beside_follower(old) or ", ""),
        rules=frozenset({Rule.CONVERGENCE}),
    ),
    _bug(
        "store-without-a-sync",
        "the_secondary_syncs_before_it_stores_the_drop",
        Edit(
            "Target.on_generation",
            "volume.syncs.request(lambda: self._store_generation(volume_id, entries))",
            "self._store_generation(volume_id, entries)",
        ),
    ),
    # Swap, new partner, and waiting.
    _bug(
        "swap-without-a-claim",
        "a_primary_that_reaches_only_the_follower_serves_nothing",
        Edit(
            "Generations._lose_unresponsive",
            "self._permits.permit(peer)",
            '"a follower" if self.may_swap_follower_in else self._permits.permit(peer)',
        ),
    ),
    _bug(
        "swap-while-demoting",
        "a_demotion_does_not_swap_the_follower_in",
        Edit("Generations.may_swap_follower_in", "volume.is_changing_role or ", ""),
    ),
    _bug(
        "blank-peer-needs-no-claim",
        "a_blank_secondary_may_have_passed_the_volume_on",
        Edit("Session._retires_member", "if volume.third is not None or", "if False and"),
        Edit("build", "bool(placement.others)", "False"),
    ),
    _bug(
        "new-partner-unanswered",
        "the_follower_takes_the_place_of_a_dead_secondary",
        Edit("Generations._swap_follower_in", "answered=True", "answered=False"),
    ),
    _bug(
        "no-wait-for-the-follower",
        "a_takeover_acknowledges_nothing_on_one_disk",
        Edit("Following.await_rejoin", "self._writes.freezes.freeze(_FREEZE)", "return"),
    ),
    _bug(
        "resume-without-hearing-the-follower",
        "members_that_return_follow_the_promoted_follower",
        Edit("awaits_follower", "volume.third is None", "True"),
    ),
    # The successor rule.
    _successor_bug(
        "resume-beside-the-successor",
        "members_do_not_resume_beside_a_promoted_follower",
        Edit("is_shown_by", "if ancestor is None or", "if True or"),
    ),
    _successor_bug(
        "resume-without-hearing-a-dropped-follower",
        "members_wait_for_a_slow_link_to_a_dropped_follower",
        Edit("awaits_follower", "is_named or was_down", "is_named"),
    ),
    _successor_bug(
        "consent-beside-the-successor",
        "a_member_that_knows_of_the_promotion_does_not_consent",
        Edit("Roles._objection", "if succession.is_returning(volume) and", "if False and"),
    ),
    _successor_bug(
        "take-over-beside-the-successor",
        "a_member_that_knows_of_the_promotion_does_not_take_over",
        Edit("takeover_refusal", " or succession.refusal(volume)", ""),
    ),
    _successor_bug(
        "ignore-the-successors-claim",
        "etcd_shows_the_claim_of_a_follower_that_is_out_of_reach",
        Edit("_has_forced_claim", "if not recorded.claimed_by or", "if True or"),
    ),
    _successor_bug(
        "ignore-the-successors-generation",
        "etcd_shows_the_generation_of_a_follower_that_has_died_again",
        Edit("is_recorded", "return is_newer and", "return False and"),
    ),
    # One source, and forks.
    _bug(
        "secondary-serves-its-extra-node",
        "the_secondary_does_not_resync_the_follower",
        _ANY_NODE_SERVES_ITS_EXTRA,
        _ANY_NODE_MAY_LEAD,
    ),
    _bug(
        "follow-two-sources",
        "the_follower_leaves_a_replaced_primary",
        Edit("Third.change_peer", 'former.drop(f"{volume.third.name} is the peer now")', "pass"),
    ),
    Mutant(
        "follow-two-primaries-in-turn",
        *Edit("Third._objection", "if self._is_filled_by_rival_of(theirs):", "if False:"),
        frozenset({Rule.LIVENESS}),
        case="a_forced_primary_does_not_take_the_target_of_the_other_primary",
        cases="tests.sim.three.promoted_cases",
    ),
    _bug(
        "own-generation-counts-as-answered",
        "a_rewound_generation_on_the_follower_is_no_split_brain",
        Edit("_may_hide_answers", "if not any(entry.follower", "if True or any(entry.follower"),
        rules=_SPLIT,
    ),
    _bug(
        "third-generation-never-answered",
        "a_forced_follower_does_not_overwrite_the_last_copy",
        Edit("_may_hide_answers", "return is_forced and", "return False and"),
        rules=_SPLIT,
    ),
    _bug(
        "any-generation-was-never-used",
        "a_forced_follower_does_not_overwrite_the_last_copy",
        Edit("_was_never_used", " or other.node_id not in entry.members", ""),
        rules=_SPLIT,
    ),
    _advice_bug(
        "removed-generation-was-never-used",
        "a_follower_that_has_kept_its_power_and_is_stopped_keeps_its_writes",
        Edit("_was_never_used", "if entry.counter in", "if False and entry.counter in"),
        Rule.KEPT,
    ),
    # The survivor rule.
    _advice_bug(
        "forced-without-the-survivor",
        "the_primary_and_the_follower_return_after_a_power_cut",
        Edit("Generations._gives_up_history", "survivors.shares_power_loss(self._volume)", "False"),
        Rule.ADVICE,
    ),
    _advice_bug(
        "survivor-need-not-have-lost-power",
        "a_follower_that_has_kept_its_power_and_is_stopped_keeps_its_writes",
        Edit("shares_power_loss", "each.cache_lost and ", ""),
        Rule.KEPT,
    ),
    _advice_bug(
        "survivor-of-any-generation",
        "the_power_loss_of_a_dropped_follower_does_not_give_up_the_secondary",
        Edit("shares_power_loss", " and is_level(record, each)", ""),
        Rule.KEPT,
    ),
    _advice_bug(
        "forced-beside-kept-writes",
        "lose_data_is_refused_beside_a_follower_that_has_kept_its_power",
        Edit("has_kept_writes", "return not theirs.cache_lost", "return False"),
        Rule.ADVICE,
    ),
    # The second log, and LEVEL.
    _bug(
        "no-second-log",
        "a_takeover_sends_the_follower_the_last_write",
        Edit(
            "Receiver._log_for_extra",
            "self._second_log.entries.append((seq, offset, length))",
            "pass",
        ),
    ),
    _bug(
        "resync-not-logged",
        "a_node_passes_on_what_a_resync_has_brought",
        Edit(
            "Receiver._numbered",
            "self._log_for_extra(seq, offset, length)",
            "kind in _RESYNC or self._log_for_extra(seq, offset, length)",
        ),
    ),
    _bug(
        "clear-without-marks",
        "marks_for_an_absent_follower_outlive_the_intents",
        Edit("Receiver.mark_for_third", "third is not None", "third is not None and seq is None"),
    ),
    _bug(
        "level-too-early",
        "a_level_waits_for_the_follower",
        Edit("Levels._send_reached", "oldest.follower_seq <= self._reached_seq(follower)", "True"),
    ),
    _bug(
        "level-empties-later-marks",
        "a_level_keeps_the_marks_of_later_writes",
        Edit("Receiver.on_level", "self._marked_seq <= seq", "True"),
    ),
    # Intents.
    _bug(
        "no-marks-for-an-extra-node-that-becomes-the-peer",
        "an_extra_node_becomes_the_peer_while_intent_slots_are_freed",
        Edit("before_extra_becomes_peer", "seq > extra.acked_seq", "False"),
    ),
    _bug(
        "no-marks-for-the-extra-node-after-a-crash",
        "a_secondary_that_crashes_compares_its_intents_with_the_follower",
        Edit("Volume._open", "(peer.is_extra or not peer.is_member)", "not peer.is_named"),
    ),
    _bug(
        "follower-is-exact",
        "a_primary_that_crashes_compares_its_intents_with_the_follower",
        Edit(
            "Volume._open",
            "(peer.is_extra or not peer.is_member)",
            "not (peer.is_member or (peer.is_follower and state.record.is_primary))",
        ),
        Edit("Volume._open", "state.third is not None and has_crashed", "False"),
    ),
    _bug(
        "change-peer-forgets-intents",
        "a_change_of_peer_keeps_the_intents_for_the_former_one",
        Edit("Third.change_peer", "if volume.record.crashed:", "if False:"),
    ),
    # Snapshots.
    _snapshot_bug(
        "never-fetch-from-the-follower",
        "the_members_fetch_a_snapshot_that_only_the_follower_holds",
        Edit("Exchange._wanted", "(self.peer, self._volume.third)", "(self.peer,)"),
    ),
    _snapshot_bug(
        "keep-a-name-that-the-follower-has-for-a-newer-snapshot",
        "the_older_snapshot_is_renamed_if_only_the_follower_holds_the_newer",
        Edit("Exchange._edit", " or self._renamed(self.of_follower, deleted)", ""),
    ),
    _snapshot_bug(
        "follower-drops-what-the-members-lack",
        "the_members_fetch_a_snapshot_that_only_the_follower_holds",
        Edit(
            "Exchange._edit",
            "if (each.id in deleted or",
            "if (volume.record.is_follower and self.is_current and not self.theirs.snapshots"
            " or each.id in deleted or",
        ),
    ),
    # A stop or a new disk during another fault.
    _setback_bug(
        "stopped-primary-stays-up-to-date",
        "a_replaced_primary_that_was_stopped_returns_as_outdated",
        Edit("Failover.on_peer_claimed", " and not _has_only_stopped_alone(volume)", ""),
        Rule.STALE,
    ),
    _setback_bug(
        "blank-secondary-rules-out-its-successor",
        "peer_dead_does_not_rule_out_the_successor_of_a_blank_secondary",
        Edit("Failover._why_not_dead", "dead_nodes.refusal(volume, request.peer_dead)", "None"),
        *FORK,
    ),
)
