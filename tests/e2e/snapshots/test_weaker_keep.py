"""A `keep` that is weakened in the nodes' files waits for a day."""

import pytest

from repl.api.commands import Reload
from repl.backup.upkeep import retention
from repl.config.retention import EarlierKeep, KeepHistory
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_backups import backup
from tests.e2e.snapshots.test_scheduled_backups import (
    RARELY,
    children,
    configure,
    ids,
    is_done,
    new_store,
    schedule,
    shown,
    write_schedule,
)
from tests.support.daemon import wait_for
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_4, released_tree

OLD = RARELY + "keep = { last = 14 }\n"
WEAK = RARELY + "keep = { weekly = 4 }\n"


def three_backups(pair, lines=OLD):
    """Return a store with three backups, which the schedule's rule keeps."""
    store = new_store(pair)
    schedule(pair, lines)
    shown(pair.alpha, is_done)
    for _ in range(2):
        backup(pair.alpha, "create", "r0", "far")
    return store


def expiring(found):
    return [each for group in found.get("expiring", ()) for each in group["ids"]]


def after_a_turn(pair, store, node):
    """Wait until the schedule has reacted to a weaker rule. Return the ids that it names."""
    named = expiring(shown(node, lambda found: expiring(found) or len(ids(store)) < 3))
    wait_for(lambda: not any(children(each) for each in pair.nodes if each.process))
    return named


def test_a_reload_names_the_backups_and_they_stay(served):
    store = three_backups(served)
    before = sorted(ids(store))
    notes = [configure(node, WEAK)["notes"] for node in served.nodes]
    named = after_a_turn(served, store, served.alpha)
    assert sorted(ids(store)) == before
    assert named == before[:2]
    assert all(each in " ".join(told) for each in named for told in notes)
    assert named[0] in served.alpha.ctl("status", "r0").stdout
    assert served.beta.events("BACKUPS_EXPIRING")


@pytest.mark.slow
def test_a_dry_run_names_the_backups_and_starts_no_day(served):
    store = three_backups(served)
    write_schedule(served.alpha, WEAK)
    assert min(ids(store)) in " ".join(steps.run(served.alpha, Reload(dry_run=True), "")["notes"])
    key = retention.key_of(store, "r0", served.alpha.volume()["line"]["root"])
    assert retention.load(store, key).keep == {"last": 14}


@pytest.mark.slow
def test_an_edit_while_the_daemons_are_down_waits_also_after_a_failover(served):
    store = three_backups(served)
    before = sorted(ids(store))
    for node in served.nodes:
        node.stop()
        write_schedule(node, WEAK)
    served.start()
    assert after_a_turn(served, store, served.alpha) == before[:2]
    served.alpha.stop()
    served.beta.stop()
    (served.beta.state_dir / "backups" / "r0.json").unlink()
    served.beta.start()
    wait_for(lambda: served.beta.ctl("promote", "r0", "--lose-data", "r0").returncode == 0)
    shown(served.beta, is_done)
    wait_for(lambda: not children(served.beta))
    assert set(before) <= set(ids(store))


@pytest.mark.slow
def test_the_backups_go_when_the_day_ends_although_no_backup_is_due(served):
    store = three_backups(served, RARELY)
    newest = max(ids(store))
    wait_for(lambda: not any(map(children, served.nodes)))
    for node in served.nodes:
        node.stop()
        write_schedule(node, WEAK)
        (node.state_dir / "backups" / "r0.json").unlink()
    key = retention.key_of(store, "r0", store.manifest(newest).root_line)
    almost_over = EarlierKeep({"last": 14}, 8, {})
    retention.save(store, key, KeepHistory({"weekly": 4}, [almost_over]))
    served.start()
    wait_for(lambda: ids(store) == [newest], deadline_s=60)
    shown(served.alpha, lambda found: not expiring(found))


@pytest.mark.slow
def test_an_upgrade_with_the_same_rule_is_no_change():
    with Pair.make() as pair:
        own_root = pair.alpha.root
        for node in pair.nodes:
            node.root = released_tree(RELEASE_0_4)
        pair.start_in_sync(primary=pair.alpha)
        store = three_backups(pair, RARELY + "keep = { last = 2 }\n")
        wait_for(lambda: not any(map(children, pair.nodes)))
        for node in pair.nodes:
            node.stop()
            node.root = own_root
        pair.start()
        wait_for(lambda: len(ids(store)) == 2)
        assert not any(node.events("BACKUPS_EXPIRING") for node in pair.nodes)
