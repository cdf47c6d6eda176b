"""What `set` says about backups, and when it refuses to weaken their `keep`."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.reports import FEATURE_LEVEL, RENAME_LEVEL, ReplicaReport
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.requests import consequences, expiry, orders
from repl.cluster.catalogue.requests.consequences import ChangeSettings, Seen
from repl.cluster.catalogue.requests.preview import LostBackup
from repl.messages.errors import Refused
from tests.cluster.catalogue.test_unusable import Scene

SCHEDULE = ("backup.store=far", "backup.every=1h")
OLD = (*SCHEDULE, "backup.keep={ last = 14 }")
WEAK = "backup.keep={ weekly = 4 }"
GROUP = {"in_s": 86400, "count": 2, "ids": ["one", "two"], "kept_by": "{ last = 14 }"}


def view_of(*outdated, level=0):
    view = Scene().view
    reports = {
        node: replace(
            report,
            stores=("far", "near"),
            feature_level=level if node in outdated else FEATURE_LEVEL,
        )
        for node, report in view.reports.items()
    }
    return replace(view, reports=reports)


def change_of(*changes, before=OLD, groups=(GROUP,)):
    old = orders.change(view_of(), Scene().volume, before)
    new = orders.change(view_of(), old, changes)
    return ChangeSettings(old, new, expiry.Forecast(keys.parsed(new).backup, 1000, groups, "why"))


def is_refused(change, *outdated, level=0):
    try:
        expiry.require_grace(
            view_of(*outdated, level=level), change.old, change.new, change.backups
        )
    except Refused as refusal:
        assert refusal.code == "BACKUPS_AT_STAKE"
        return True
    return False


@pytest.mark.parametrize(
    ("before", "changes", "expected"),
    [
        (OLD, [WEAK], True),
        (SCHEDULE, [WEAK], True),
        ((), OLD, True),
        (OLD, ["backup.store=near"], True),
        (OLD, ["backup.keep={ last = 14, weekly = 4 }"], False),
        (OLD, ["backup.every=1d"], False),
        (OLD, ["backup.every=1m"], True),
        (SCHEDULE, ["backup.every=1m"], False),
        (OLD, ["backup.keep="], False),
        (OLD, ["backup="], False),
        ((), SCHEDULE, False),
    ],
)
def test_beside_0_4_only_a_weakening_is_refused(before, changes, expected):
    assert is_refused(change_of(*changes, before=before), "b") == expected


@pytest.mark.parametrize(("change", "expected"), [("backup.every=1m", True), (WEAK, False)])
def test_beside_0_5_only_a_shorter_period_is_refused(change, expected):
    assert is_refused(change_of(change), "b", level=RENAME_LEVEL) == expected


def test_beside_0_4_a_change_that_deletes_only_after_the_day_is_taken():
    assert not is_refused(change_of(WEAK, groups=[GROUP | {"in_s": 86401}]), "b")


def test_upgraded_nodes_take_a_weakening_even_if_the_store_cannot_be_asked():
    assert not is_refused(change_of(WEAK)) and not is_refused(change_of(WEAK, groups=None))


def test_beside_0_4_a_weakening_that_deletes_nothing_is_taken():
    assert not is_refused(change_of(WEAK, groups=[]), "b")


def test_beside_0_4_a_weakening_is_refused_if_the_store_cannot_be_asked():
    assert is_refused(change_of(WEAK, groups=None), "b")


@pytest.mark.parametrize(
    ("groups", "commands"),
    [((GROUP,), ["replctl backup prune far --delete one --delete two --dry-run"]), (None, [])],
)
def test_the_refusal_advises_no_prune_that_could_reach_a_namesake(groups, commands):
    change = change_of(WEAK, groups=groups)
    with pytest.raises(Refused) as raised:
        expiry.require_grace(view_of("b"), change.old, change.new, change.backups)
    assert [each.command for each in raised.value.advice.steps if each.command] == commands


def test_a_forecast_for_another_rule_does_not_count():
    harmless = change_of("backup.keep={ last = 13 }", groups=[]).backups
    assert is_refused(replace(change_of(WEAK), backups=harmless), "b")


def test_the_preview_has_each_backup_with_its_time():
    change = change_of(WEAK)
    expected = tuple(LostBackup(change.old.name, each, 0, 87400) for each in GROUP["ids"])
    assert consequences.of(change, Seen()).backups == expected


def test_the_preview_says_that_the_store_could_not_be_asked():
    assert consequences.of(change_of(WEAK, groups=None), Seen()).notes


@pytest.mark.parametrize(("is_expiring", "is_old"), [(True, True), (True, False), (False, True)])
def test_no_replica_goes_to_a_node_that_would_prune_the_expiring_backups(is_expiring, is_old):
    volume = Scene().volume
    spare = next(node for node in view_of().reports if node not in volume.nodes)
    view = view_of(spare) if is_old else view_of()
    replica = volume.replicas[0]
    report = ReplicaReport(volume.name, replica.id, has_expiring_backups=is_expiring)
    own = replace(view.reports[replica.node], replicas={volume.name: report})
    view = replace(view, reports={**view.reports, replica.node: own})
    assert bool(placement.obstacle(view, volume, spare, replica.node)) == (is_expiring and is_old)
