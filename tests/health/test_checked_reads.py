"""What the status says about checked reads, and what it advises."""

import pytest

from repl.api.status import read_volume
from repl.health import health, summaries
from repl.health.finding import Level
from repl.node.http.web.volume import card_of
from tests.cli import recorded

VERIFY = "replctl verify r0"
SWITCH = "replctl switch r0 --to beta"


def with_reads(volume, **counts):
    return read_volume(volume | {"read_check": {"mode": "heal", **counts}})


def corrupting(*nodes, **changed):
    fields = recorded.volume(fitness={"corrupting_nodes": list(nodes)}, **changed)
    return read_volume(fields | {"export": fields["export"] | {"primary": "alpha"}})


def commands(finding):
    return [step.command for step in finding.advice if step.command]


def test_the_line_has_the_mode_the_share_rounded_down_and_the_heals():
    counts = {"read_bytes": 1 << 30, "checked_share": 0.99999, "healed_blocks": 3}
    line = dict(summaries.lines(with_reads(recorded.volume(), **counts)))["Reads"]
    assert line == "read_check = heal; 99.9 % of 1 GiB checked; 3 blocks healed"


@pytest.mark.parametrize(
    "volume", [with_reads(recorded.secondary()), read_volume(recorded.volume())]
)
def test_an_unread_secondary_and_an_older_daemon_have_no_line(volume):
    assert "Reads" not in dict(summaries.lines(volume))


@pytest.mark.parametrize(
    ("volume", "last_command"),
    [
        (recorded.alone(), f"{VERIFY} --alone"),
        (recorded.volume(), f"{VERIFY} --heal"),
        (recorded.volume(peers=[]), VERIFY),
    ],
    ids=["peer away", "in sync", "no peer"],
)
def test_an_unhealed_block_is_critical_and_has_a_way_out(volume, last_command):
    verdict = health.judge_volume(with_reads(volume, unhealed_blocks=1))
    assert (verdict.level, verdict.cause) == (Level.CRITICAL, "unhealed")
    assert commands(verdict)[-1] == last_command


def test_an_unhealed_block_of_a_former_primary_is_only_damage():
    verdict = health.judge_volume(with_reads(recorded.secondary(), unhealed_blocks=1))
    assert (verdict.level, verdict.cause) == (Level.DEGRADED, "damaged")
    assert commands(verdict) == ["replctl verify r1 --heal"]


def test_a_mismatch_on_which_the_replicas_agree_is_a_warning():
    verdict = health.judge_volume(with_reads(recorded.volume(), agreed_blocks=2))
    assert (verdict.level, verdict.cause) == (Level.DEGRADED, "checksum-mismatch")
    assert commands(verdict) == [VERIFY]


@pytest.mark.parametrize(
    ("nodes", "switches"), [(["alpha"], True), (["beta"], False), (["alpha", "beta"], False)]
)
def test_a_switch_is_advised_only_from_a_corrupting_disk_to_a_sound_one(nodes, switches):
    findings = health.of_volume(corrupting(*nodes))
    assert [each.code for each in findings] == ["DISK_CORRUPTS"] * len(nodes)
    assert any(SWITCH in commands(each) for each in findings) == switches


def test_under_pacemaker_the_advice_is_its_own_command():
    findings = health.of_volume(corrupting("alpha", failover={"engine": "pacemaker"}))
    (finding,) = (each for each in findings if each.code == "DISK_CORRUPTS")
    assert commands(finding)[0].startswith("crm_resource")


def test_the_page_marks_the_replica_on_a_corrupting_disk():
    replicas = card_of("alpha", corrupting("beta"), [])["replicas"]
    assert [each["level"] for each in replicas] == ["ok", "degraded"]
