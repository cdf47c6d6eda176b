"""Status as JSON: the public spellings, in every phase, and never a lie about the disk."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import replace
from typing import Any

import pytest

from repl.core import queries
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.liveness import LinkAdvice
from repl.core.model.outbox import Outbox
from repl.core.model.states import ConnectionState, DiskState, ReplicationState, Role
from repl.messages.errors import is_error_code
from tests.core.asking import left, promote
from tests.core.every_phase import STAGES, at, behind_pair
from tests.core.lacking_copies import cache_lost, half_copied, outdated
from tests.core.pair_of_cores import EXTENT, SIZE, Node, Pair, data, established_pair
from tests.meta.test_advice import faults_of
from tests.sim.jobs import apply_fields, disk_fields, send_fields

EXPECTED = {
    "down": ("disconnected", "off"),
    "greeting": ("connecting", "off"),
    "greeting-decided": ("connecting", "off"),
    "idle": ("connected", "off"),
    "refused": ("refused", "off"),
    "split-brain": ("split-brain", "off"),
    "source-starting": ("connected", "sync-source"),
    "source": ("connected", "sync-source"),
    "joining": ("connected", "settling"),
    "target-starting": ("connected", "sync-target"),
    "target": ("connected", "sync-target"),
    "settle-target": ("connected", "settling"),
    "first-copy-target": ("connected", "sync-target"),
    "established-primary": ("connected", "established"),
    "established-secondary": ("connected", "established"),
}


def snapshot(node: Node, cut_by: str = "") -> dict[str, Any]:
    """The object as a client reads it: through strict JSON."""
    text = json.dumps(node.volume.status(cut_by), allow_nan=False)
    read: dict[str, Any] = json.loads(text)
    return read


@pytest.mark.parametrize("stage", STAGES)
def test_every_phase_is_shown_in_the_public_spelling(stage: str) -> None:
    shown = snapshot(at(stage))
    assert shown["name"] == "r0"
    assert shown["size_bytes"] == SIZE
    assert shown["role"] in {role.value for role in Role}
    assert shown["disk_state"] in {state.value for state in DiskState}
    assert set(shown["generation"]) == {"counter", "id", "origin", "permit", "made_at_s"}
    [peer] = shown["peers"]
    assert (peer["connection_state"], peer["replication_state"]) == EXPECTED[stage]
    assert peer["connection_state"] in {state.value for state in ConnectionState}
    assert peer["replication_state"] in {state.value for state in ReplicationState}
    assert peer["disk_state"] in {state.value for state in DiskState} | {"unknown"}
    assert peer["role"] in {role.value for role in Role} | {"unknown"}
    assert 0 <= peer["out_of_sync_bytes"] <= SIZE


@pytest.mark.covers("drbd/may-promote")
@pytest.mark.parametrize("stage", STAGES)
def test_whatever_is_not_promotable_says_why_and_what_next(stage: str) -> None:
    promotable = snapshot(at(stage))["promotable"]
    assert promotable["reason"]
    if promotable["ok"]:
        assert promotable["code"] == ""
    else:
        assert is_error_code(promotable["code"])
        assert promotable["next"]


@pytest.mark.parametrize("stage", STAGES)
def test_a_copy_is_shown_with_its_progress_only_while_it_goes_on(stage: str) -> None:
    [peer] = snapshot(at(stage))["peers"]
    if stage in ("source", "target", "settle-target", "first-copy-target"):
        assert set(peer["resync"]) >= {"done_bytes", "remaining_bytes", "rate_bytes_per_s", "eta_s"}
        assert peer["resync"]["remaining_bytes"] == peer["out_of_sync_bytes"] > 0
    else:
        assert peer["resync"] is None


@pytest.mark.covers("field/no-diagnosis")
@pytest.mark.parametrize("stage", STAGES)
def test_a_volume_that_is_not_in_sync_says_why(stage: str) -> None:
    shown = snapshot(at(stage))
    if EXPECTED[stage] != ("connected", "established") and stage not in (
        "source-starting",
        "target-starting",
        "joining",
    ):
        assert shown["why"], shown
        assert shown["next"], shown


_OUTBOX_FIELDS = Outbox.__slots__


def effects_of(outbox: Outbox) -> dict[str, object]:
    """What it asks for."""
    jobs = {
        "send": {peer: [*map(send_fields, each)] for peer, each in outbox.send.items()},
        "disk": [*map(disk_fields, outbox.disk)],
        "apply": [*map(apply_fields, outbox.apply)],
    }
    return {name: getattr(outbox, name) for name in _OUTBOX_FIELDS} | jobs


@pytest.mark.parametrize("stage", STAGES)
def test_a_snapshot_changes_nothing(stage: str) -> None:
    node = at(stage)
    record, effects = node.volume.record, deepcopy(effects_of(node.volume.state.outbox))
    assert snapshot(node) == snapshot(node)
    assert node.volume.record is record
    assert effects_of(node.volume.state.outbox) == effects


def test_disk_states_follow_the_facts() -> None:
    pair = Pair()
    assert snapshot(pair.alpha)["disk_state"] == "inconsistent", "it holds no data"
    pair = established_pair()
    assert snapshot(pair.alpha)["disk_state"] == snapshot(pair.beta)["disk_state"] == "up-to-date"
    pair.cut()
    assert snapshot(pair.beta)["disk_state"] == "consistent", "it cannot know by itself"
    assert snapshot(at("target"))["disk_state"] == "inconsistent"
    assert snapshot(at("settle-target"))["disk_state"] == "consistent"


def test_a_failed_copy_is_shown_as_failed_with_its_reason() -> None:
    pair = established_pair()
    pair.alpha.begin_turn().disk_failed("write: No space left on device")
    pair.run()
    shown = snapshot(pair.alpha)
    assert (shown["disk_state"], shown["serving"]) == ("failed", False)
    assert pair.alpha.situation()["failed"].fields["reason"] == "write: No space left on device"


def test_peers_show_each_others_role_and_disk_state() -> None:
    pair = established_pair()
    [peer] = snapshot(pair.beta)["peers"]
    assert (peer["role"], peer["disk_state"]) == ("primary", "up-to-date")
    [peer] = snapshot(pair.alpha)["peers"]
    assert (peer["role"], peer["disk_state"]) == ("secondary", "up-to-date")


def test_out_of_sync_bytes_are_those_of_the_dirty_map() -> None:
    pair = behind_pair()
    pair.alpha.write(0, data(1, 64 << 10))
    pair.run()
    [peer] = snapshot(pair.alpha)["peers"]
    assert peer["out_of_sync_bytes"] >= 64 << 10
    assert peer["out_of_sync_bytes"] == pair.alpha.volume.maps.dirty["beta"].set_bytes


def test_a_frozen_primary_is_shown_as_frozen_with_what_waits() -> None:
    node = established_pair().alpha
    node.hold_commits = True
    node.demote()
    node.pair.run()
    node.write(0, data(1))
    shown = snapshot(node)
    assert shown["serving"] and shown["frozen"]
    assert shown["pending_requests"] == 1


def test_what_a_crash_would_have_to_compare_is_shown_suspects_included() -> None:
    pair = established_pair()
    pair.alpha.write(EXTENT, data(1))
    pair.run()
    assert snapshot(pair.alpha)["intent_bytes"] == EXTENT
    pair.restart(pair.alpha)
    pair.run()
    shown = snapshot(pair.alpha)
    assert (shown["hot_extents"], shown["intent_bytes"]) == (0, EXTENT)


@pytest.mark.covers("drbd/may-promote")
def test_promotable_is_what_a_plain_promotion_would_be_told() -> None:
    pair = established_pair(primary=False)
    assert snapshot(pair.alpha)["promotable"]["ok"] and snapshot(pair.beta)["promotable"]["ok"]
    pair.alpha.promote()
    pair.run()
    assert snapshot(pair.alpha)["promotable"]["ok"], "it is primary already"
    beside = snapshot(pair.beta)["promotable"]
    assert (beside["ok"], beside["code"]) == (False, "PROMOTE_PEER_REFUSED")
    assert beside["next"] == "on alpha:  replctl demote r0"


def cut_off_pair() -> Pair:
    """Alpha was primary; beta cannot reach it any more."""
    pair = established_pair()
    pair.cut()
    pair.run()
    return pair


def test_a_cut_off_secondary_is_told_how_it_may_serve() -> None:
    found = cut_off_pair().beta.situation()
    assert list(found) == ["away", "start-peer", "peer-dead"]
    assert found["peer-dead"].fields["peer"] == "alpha"


def test_who_vouches_for_a_peer_with_the_right_to_be_promoted_is_told_for_how_long() -> None:
    pair = established_pair()
    left(pair, pair.alpha)
    pair.restart(pair.alpha)
    pair.run()
    assert list(pair.alpha.situation())[-1] == "peer-dead-after-release"
    # The peer keeps that right, whatever becomes of this node.
    assert promote(pair.alpha, PromoteRequest(peer_dead="beta")) == ""
    shown = snapshot(pair.alpha)
    assert shown["released"] and "start-grant-holder" in pair.alpha.situation()
    pair.connect()
    pair.run()
    assert not snapshot(pair.alpha)["released"]


def test_a_failed_copy_that_had_served_alone_is_not_to_be_replaced_by_an_older_one() -> None:
    pair = cut_off_pair()
    pair.alpha.write(0, data(1))
    pair.advance(10.0)
    pair.alpha.begin_turn().disk_failed("it is old")
    pair.run()
    fields = pair.alpha.situation()["failed-alone"].fields
    assert (fields["lack"].name, fields["resort"].name) == (
        "peer-lacks-writes",
        "keep-failed",
    )


def test_a_node_that_accepts_connections_and_hangs_is_no_slow_peer() -> None:
    pair = cut_off_pair()
    pair.alpha.hold_incoming = pair.beta.hold_incoming = True
    pair.connect()
    pair.run()
    pair.beta.begin_turn()
    pair.beta.volume.now += 4.0
    shown = snapshot(pair.beta)
    [peer] = shown["peers"]
    assert (peer["phase"], peer["slow_s"]) == ("greeting", None)
    assert list(pair.beta.situation()) == ["unanswered", "check-hang", "peer-dead"]


def test_a_released_secondary_is_told_that_a_plain_promotion_will_do() -> None:
    pair = established_pair()
    pair.alpha.leave()
    pair.run()
    pair.cut()
    pair.run()
    shown = snapshot(pair.beta)
    assert shown["promotable"]["ok"]
    assert list(pair.beta.situation())[-1] == "serve-here"


def test_a_copy_that_vouching_does_not_help_is_not_offered_it() -> None:
    pair = behind_pair()
    target = next(node for node in pair.nodes if not node.volume.is_primary)
    pair.connect()
    for _ in range(1000):
        target.step()
        target.other.step()
        if target.volume.record.inconsistent:
            break
    pair.cut()
    pair.run()
    assert target.volume.record.inconsistent
    assert "--peer-dead" not in snapshot(target)["next"]


@pytest.mark.parametrize(
    ("stage", "lack"),
    [(outdated, "outdated"), (cache_lost, "cache-lost"), (half_copied, "inconsistent")],
)
def test_a_copy_that_may_lack_writes_says_so_while_its_peer_is_away(stage, lack) -> None:
    assert stage().situation()["needs-peer"].fields["cause"].name == lack


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_a_peer_counts_as_stopped_from_its_handover_until_it_is_back(name: str) -> None:
    pair = established_pair()
    node, link = getattr(pair, name), LinkAdvice("a check")

    def shown() -> tuple[bool, str]:
        check = node.other.situation(link=link)["start-peer"].fields["check"]
        return snapshot(node.other)["peers"][0]["stopped"], check.name

    left(pair, node)
    pair.restart(node)
    pair.run()
    assert shown() == (True, "ask-peer")
    pair.connect()
    pair.run()
    pair.cut()
    assert shown() == (False, "link-check")


def test_a_volume_that_an_operator_disconnected_says_so_and_how_to_connect_it() -> None:
    pair = cut_off_pair()
    shown = snapshot(pair.beta, "an operator (uid 0)")
    assert shown["cut_by"] == "an operator (uid 0)"
    assert list(pair.beta.situation("an operator (uid 0)")) == ["cut", "peer-dead"]
    shown = snapshot(pair.alpha, "an operator (uid 0)")
    assert shown["next"] == "replctl connect r0"


def test_a_split_brain_is_not_forgotten_with_its_connection() -> None:
    node = at("split-brain")
    node.pair.cut()
    node.pair.run()
    shown = snapshot(node)
    assert "was-split" in node.situation()
    assert "--peer-dead" not in shown["next"]
    assert shown["peers"][0]["split_brain"]
    known = node.volume.query(queries.split_brain)
    assert (known["split_brain"], known["unresolved"]) == (False, True)
    assert not at("down").volume.query(queries.split_brain)["unresolved"]


def test_a_copy_that_agreed_to_be_given_up_is_in_no_split_brain_any_more() -> None:
    node = at("split-brain")
    node.volume.state.record = replace(node.volume.record, outdated=True)
    node.pair.cut()
    node.pair.run()
    assert not snapshot(node)["peers"][0]["split_brain"]
    assert "was-split" not in node.situation()


@pytest.mark.parametrize("stage", [*STAGES, outdated, cache_lost, half_copied])
def test_risky_steps_come_after_a_harmless_one_and_name_their_loss(stage) -> None:
    node = at(stage) if isinstance(stage, str) else stage()
    advice = [each.volume.status()["next"] for each in node.pair.nodes]
    node.pair.cut()
    advice += [each.volume.status()["next"] for each in node.pair.nodes]
    advice += [each.volume.status("an operator")["next"] for each in node.pair.nodes]
    assert [text for text in advice if faults_of(text)] == []


@pytest.mark.parametrize(
    ("stage", "may_be_down", "names"),
    [
        ("down", True, ["away", "start-peer", "told"]),
        ("down", False, ["away", "link-check", "told"]),
        ("target", True, ["ancestor", "wait-for-resync", "told"]),
        ("target", False, ["link-check", "ancestor", "told"]),
        ("split-brain", False, ["link-check", "otherwise", "split-brain", "told"]),
    ],
)
def test_trouble_with_the_link_is_told_once_and_replaces_a_wait(stage, may_be_down, names) -> None:
    found = at(stage).situation(link=LinkAdvice("a check", may_be_down, "a cause"))
    assert [name for name in found if name not in ("degraded", "both-primary")] == names
