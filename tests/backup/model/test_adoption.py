"""A site loses both disks, an operator adopts a blank replica, and its schedule goes on."""

import pytest

from repl.backup.history import choosing
from repl.backup.history.proof import DAY_S
from repl.backup.restoring import standby
from repl.backup.taking import schedule
from repl.core.model.lineage import FIRST_LINE, Generation, Origin
from repl.core.model.placement import Placement
from repl.core.model.record import VolumeRecord
from repl.messages.errors import ReplError
from tests.backup.model.sites import Replica
from tests.backup.model.world import HOUR_S, World

on_each_kind = pytest.mark.parametrize("is_in_catalogue", [True, False], ids=["catalogue", "files"])


class CalmWorld(World):
    """The sites and the store, without drawn steps. The tests judge what is deleted."""

    def _on_delete(self, key):
        pass


def adopt_blank(world, site, is_in_catalogue):
    """Give the site the ids that the core gives an adopted replica."""
    placement = Placement()
    if is_in_catalogue:
        placement = Placement(may_create=False, volume_id=int(site.volume_id, 16))
    first_id = int(world.new_id(), 16)
    line = placement.first_line(first_id)
    first = Generation(1, first_id, 1, (1,), True, Origin.ADOPTED, 0, line=line)
    record = VolumeRecord(1, 0).create(placement.volume_id or int(world.new_id(), 16), first)
    site.volume_id = f"{record.volume_id:016x}"
    site.line_id = f"{record.line.id:016x}"
    site.parent = f"{record.line.parent:016x}" if record.line.parent else ""
    site.root = f"{record.line.root:016x}"
    site.replica = Replica()


def after_adoption(is_in_catalogue):
    """Return the world some days after the adoption, and the ids of the backups with data."""
    world = CalmWorld(1)
    home = world.sites[0]
    home.write(1, "b")
    world.now_s += HOUR_S
    home.back_up()
    good = {each.id for each in world.store.manifests(lambda _: None)}
    adopt_blank(world, home, is_in_catalogue)
    for _ in range(4):
        world.now_s += DAY_S
        rules = schedule.Rules(HOUR_S, {"last": 1})
        schedule.take_turn(world.store, home, rules, home.clock, home.uptime)
    return world, good


def ids_in(store):
    return {each.id for each in store.manifests(lambda _: None)}


@on_each_kind
def test_the_blank_volume_prunes_only_its_own_backups(is_in_catalogue):
    world, good = after_adoption(is_in_catalogue)
    assert good < ids_in(world.store)
    assert len(ids_in(world.store) - good) == 1


@on_each_kind
def test_the_blank_volume_does_not_become_the_latest(is_in_catalogue):
    world, _good = after_adoption(is_in_catalogue)
    with pytest.raises(ReplError) as raised:
        choosing.latest(world.store, "db")
    assert raised.value.code == "LINES_COMPETE"


@on_each_kind
def test_the_blank_volume_does_not_update_the_standby(is_in_catalogue):
    world, good = after_adoption(is_in_catalogue)
    backup, question = standby.next_backup(world.store, world.sites[1].standby, "db")
    assert backup.id in good and question.code == "STANDBY_OTHER_LINE"


def test_without_its_own_fork_the_blank_volume_would_prune_every_backup_with_data(monkeypatch):
    monkeypatch.setattr(Placement, "first_line", lambda *_: FIRST_LINE)
    world, good = after_adoption(True)
    assert not good & ids_in(world.store)
