"""All short histories of a name around a delayed command, with the real rules of the binding.

The checker: a request is accepted exactly if it reaches the volume that the command found first.
"""

import itertools
from dataclasses import dataclass, field

import pytest

from repl.api.binding import (
    Binding,
    Bindings,
    instance_id,
    require_meant,
    require_meant_former,
    require_meant_kept,
)
from repl.messages.errors import NoSuchThing

STEPS_MAX = 3


@dataclass
class Volume:
    number: int
    is_in_catalogue: bool
    is_running: bool = True
    is_reported: bool = False

    @property
    def entry_id(self):
        return f"e{self.number}" if self.is_in_catalogue else ""

    @property
    def ids(self):
        return {
            "entry_id": self.entry_id,
            "volume_id": f"a{self.number}" if self.is_running else "",
            "instance_id": instance_id("alpha", f"t{self.number}", ["/backing"]),
        }


@dataclass
class World:
    """The volumes that have had the name `db`."""

    present: Volume | None = None
    deleted: list[Volume] = field(default_factory=list)
    made: int = 0

    def take(self, step):
        if step in ("create", "add") and self.present is None:
            self.made += 1
            self.present = Volume(self.made, is_in_catalogue=step == "create")
        elif step == "report":
            for each in filter(None, [self.present, *self.deleted]):
                each.is_reported = each.is_in_catalogue
        elif step == "stop" and self.present:
            self.present.is_running = False
        elif step == "delete" and self.present:
            if self.present.is_in_catalogue:
                self.deleted.append(self.present)
            self.present = None

    def note_status(self, bindings):
        if self.present:
            bindings.note_volume("db", self.present.ids)
        else:
            bindings.note_absence("db")

    def note_listing(self, bindings):
        live = [self.present] if self.present else []
        gone = [*self.deleted, *(each for each in live if each.is_reported)]
        bindings.note_listing(map(_listed, live), map(_listed, gone))


def _listed(volume):
    return {"name": "db", "id": volume.entry_id, "since_s": volume.number}


def histories(steps):
    lists = [
        each for count in range(STEPS_MAX + 1) for each in itertools.product(steps, repeat=count)
    ]
    return itertools.product(lists, lists)


def is_accepted(check, *arguments, **options):
    try:
        check(*arguments, **options)
    except NoSuchThing:
        return False
    return True


def delay(world, bindings, steps, note):
    """Take the steps, while the command goes on asking."""
    for step in steps:
        world.take(step)
        note(world, bindings)


@pytest.mark.parametrize("note", [World.note_status, World.note_listing])
def test_a_request_reaches_the_first_volume_and_no_other(note):
    for before, meanwhile in histories(["create", "add", "stop", "delete"]):
        world, bindings = World(), Bindings()
        delay(world, Bindings(), before, note)
        note(world, bindings)
        first = world.present
        delay(world, bindings, meanwhile, note)
        present = world.present
        if present is None or (note is World.note_listing and not present.is_in_catalogue):
            continue
        # As for an erasure, the node does not take a stopped replica for a blank one.
        ids = present.ids | {"volume_id": present.ids["volume_id"] or "none"}
        meant = Binding.parse(str(bindings.for_catalogue("db")))
        has_hidden_id = meant.field == "volume_id" and not present.is_running
        expected = present is first and not has_hidden_id
        assert is_accepted(require_meant, meant, "db", **ids) == expected, (before, meanwhile)


def test_a_purge_or_an_undelete_takes_only_a_volume_that_was_deleted_at_the_start():
    for before, meanwhile in histories(["create", "delete", "report"]):
        world, bindings = World(), Bindings()
        delay(world, Bindings(), before, World.note_listing)
        world.note_listing(bindings)
        first = list(world.deleted)
        delay(world, bindings, meanwhile, World.note_listing)
        meant = str(bindings.for_wastebasket("db"))
        for each in world.deleted:
            accepted = is_accepted(require_meant_kept, meant, "db", each.entry_id, is_deleted=True)
            assert accepted == (each in first), (before, meanwhile)


def test_an_erasure_takes_only_the_former_replicas_that_were_there_at_the_start():
    def take(steps, retired, kept):
        for step in steps:
            if step == "move":
                retired.append(f"c{len(retired) + len(kept)}")
            else:
                kept += retired
                retired.clear()

    for before, meanwhile in histories(["move", "put away"]):
        retired, kept, bindings = [], [], Bindings()
        take(before, retired, kept)
        volume = {"name": "db", "id": "e1"}
        copies = [volume | {"copy_id": each, "node": "beta", "since_s": 0} for each in kept]
        bindings.note_listing([volume | {"retired_ids": list(retired)}], copies)
        take(meanwhile, retired, kept)
        meant = str(bindings.for_former_replicas("db", "e1", "beta"))
        accepted = is_accepted(require_meant_former, meant, "db", "e1", retired + kept)
        assert accepted == ("move" not in meanwhile), (before, meanwhile)
