"""Keep a command's later requests from reaching another volume that has got the name meanwhile.

A command can be suspended or wait for long between two requests. So it repeats the id from its
first reply in a header, and the node that runs the request compares it. Release 0.5 ignores the
header.

The name of a snapshot, the number of an undo version and a name in the wastebasket can pass on too.
Those are called parts here, and the header has their ids after the volume's.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from repl.messages.errors import NoSuchThing

HEADER: Final = "Repl-Volume"
#: In place of an id: no volume had that name, or none answered.
NO_ENTRY: Final = "none"
#: How many deleted volumes of one name a header lists. A command without an id means the last one.
DELETED_MAX: Final = 100


class Binding(NamedTuple):
    """The volume that a caller means by a name."""

    name: str
    #: The field of the status that has the id.
    field: str
    id: str
    #: The ids of the parts that the request may mean. Without any, it may mean each.
    parts: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((self.name, self.field, self.id, *self.parts))

    @classmethod
    def parse(cls, text: str) -> Binding:
        name, _, rest = text.partition(" ")
        field, _, rest = rest.partition(" ")
        found_id, _, parts = rest.partition(" ")
        return cls(name, field, found_id, tuple(parts.split()))


def meaning_part(part_id: str) -> str:
    """Return the text of a binding to a part whose id is unique, so that no volume is named."""
    return str(Binding("-", "-", "-", (part_id,)))


def binding_of(name: str, reply: Mapping[str, Any]) -> Binding | None:
    """Return the volume that has given a status or a result; None if the reply does not tell."""
    status = reply["volume"] if isinstance(reply.get("volume"), dict) else reply
    for field in ("entry_id", "volume_id", "instance_id"):
        found = status.get(field)
        if isinstance(found, str) and found.strip("0"):
            return Binding(name, field, found)
    return None


def instance_id(node: str, token: str, backings: Iterable[str]) -> str:
    """Return what stands for the id of a replica that has none. Only `node` can compare it."""
    checksum = zlib.crc32(ascii(list(backings)).encode())
    return f"{node}:{token}{checksum:08x}"


class Bindings:
    """What the replies to one command have told of the volumes that it means."""

    def __init__(self) -> None:
        self._answered: dict[str, Binding] = {}
        #: The ids under each name in the first listing of the catalogue.
        self._listed: dict[str, list[str]] | None = None
        #: The deleted volumes and the copies in the wastebaskets in that listing, the newest first.
        self._deleted: list[Mapping[str, Any]] = []
        #: By the id of each volume in that listing: its former replicas that were not put away yet.
        self._retired: dict[str, list[str]] = {}
        #: By volume, and by a snapshot's name or an undo version's number: the first id.
        self._parts: dict[tuple[str, str | int], str] = {}

    def note_absence(self, name: str) -> None:
        self._answered.setdefault(name, Binding(name, "entry_id", NO_ENTRY))

    def note_volume(self, name: str, reply: Mapping[str, Any]) -> None:
        if (binding := binding_of(name, reply)) is not None:
            self._answered.setdefault(name, binding)

    def note_snapshots(self, name: str, snapshots: Iterable[Mapping[str, Any]]) -> None:
        for each in snapshots:
            if each.get("id"):
                self._parts.setdefault((name, each["name"]), each["id"])

    def note_undo_versions(self, name: str, versions: Iterable[Mapping[str, Any]]) -> None:
        for each in versions:
            if each["made_at_s"] is not None:
                self._parts.setdefault((name, each["number"]), str(each["made_at_s"]))

    def note_listing(
        self, volumes: Iterable[Mapping[str, Any]], deleted: Iterable[Mapping[str, Any]] = ()
    ) -> None:
        if self._listed is not None:
            return
        self._deleted = sorted(deleted, key=lambda each: -each["since_s"])
        self._listed = {}
        for each in volumes:
            if each.get("id"):
                self._listed.setdefault(each["name"], []).append(each["id"])
                self._retired[each["id"]] = each.get("retired_ids", [])

    def note_entry(self, name: str, entry_id: str) -> None:
        """Take the volume that the command itself has created, named or changed."""
        self._answered[name] = Binding(name, "entry_id", entry_id)
        if self._listed is not None:
            self._listed[name] = [entry_id]

    def for_volume(self, name: str) -> Binding | None:
        """Return what a request to a replica means.

        A listing does not count here, because during an import a replica lacks the listed id.
        """
        return self._answered.get(name)

    def for_source(self, name: str) -> Binding | None:
        """Return the volume that a new one is to be a copy of."""
        listed = self.for_catalogue(name)
        return listed if listed and listed.id != NO_ENTRY else self._answered.get(name)

    def for_catalogue(self, name: str) -> Binding | None:
        """Return what a change of the catalogue means."""
        if self._listed is None or not name:
            return self._answered.get(name)
        first, *others = self._listed.get(name, [NO_ENTRY])
        # The daemon refuses a shared name, unless the request has an id.
        return None if others else Binding(name, "entry_id", first)

    def for_wastebasket(self, name: str) -> Binding | None:
        """Return what an undelete, or the erasure of a deleted volume, means."""
        meant = self.for_catalogue(name)
        if meant is None or self._listed is None:
            return meant
        ids = dict.fromkeys(each["id"] for each in self._deleted if each["name"] == name)
        # A volume that was in service is not meant as a deleted one, even if it had left a replica.
        ids.pop(meant.id, None)
        return meant._replace(parts=(NO_ENTRY, *list(ids)[:DELETED_MAX]))

    def for_former_replicas(self, name: str, entry_id: str, node: str) -> Binding | None:
        """Return what the erasure of a volume's former replicas on a node means."""
        if entry_id not in self._retired:  # only a volume in service can leave further replicas
            return self.for_wastebasket(name)
        kept = (each for each in self._deleted if each["id"] == entry_id)
        ids = [each.get("copy_id", NO_ENTRY) for each in kept if each.get("node") == node]
        parts = (NO_ENTRY, *self._retired[entry_id], *ids[:DELETED_MAX])
        return Binding(name, "entry_id", entry_id, parts)

    def with_part(self, meant: Binding | None, part: str | int) -> Binding | None:
        """Add the id of a snapshot or of an undo version, if a reply has told it."""
        if meant is None or (meant.name, part) not in self._parts:
            return meant
        return meant._replace(parts=(self._parts[meant.name, part],))


def require_meant_part(meant: str, part_id: str, subject: str, listing: str) -> None:
    """Raise `replaced_part` if the text of a binding names parts, but not this one."""
    parts = Binding.parse(meant).parts
    if parts and part_id not in parts:
        raise replaced_part(subject, listing)


def require_meant_kept(meant: str, name: str, entry_id: str, *, is_deleted: bool) -> None:
    """Raise `replaced_part` unless the text of a binding allows this volume's kept replicas."""
    if is_deleted or Binding.parse(meant).id != entry_id:
        require_meant_part(meant, entry_id, f"The deleted {name}", f"replctl list {name} --deleted")


def require_meant_former(meant: str, name: str, entry_id: str, copy_ids: Iterable[str]) -> None:
    """Raise NoSuchThing if the caller found the volume in service, and not all these copies."""
    binding = Binding.parse(meant)
    if binding.id == entry_id and binding.parts and not set(copy_ids) <= set(binding.parts):
        raise NoSuchThing(
            f"Nothing of {name} was erased.",
            "a move, a rebuild or a deletion has left another replica there since the command's "
            "start",
            f"check the copies, and repeat the command:  replctl list {name} --deleted",
        )


def replaced_part(subject: str, listing: str) -> NoSuchThing:
    """Return the error for a part. `listing` is the command that lists such parts."""
    return NoSuchThing(
        f"{subject} is not the one that the command found at its start.",
        "another one has taken its place meanwhile, and the command has changed nothing",
        listing,
    )


def require_meant(
    meant: Binding, name: str, *, entry_id: str, volume_id: str, instance_id: str = ""
) -> None:
    """Raise NoSuchThing unless the volume with this name and these ids is the one that is meant."""
    if meant.name != name:  # the daemon has passed the request on to a further volume
        return
    if meant.field == "instance_id":
        _require_instance(meant, entry_id, instance_id)
        return
    # A blank replica has no `volume_id` yet, and no data to lose.
    present = entry_id if meant.field == "entry_id" else volume_id or meant.id
    if meant.id == NO_ENTRY:
        raise _unknown_at_start(name, "no volume of that name answered then")
    if present != meant.id:
        raise NoSuchThing(
            f"{name} was deleted or renamed meanwhile.",
            "another volume has that name now, and the command has left it alone",
            f"replctl status {name}",
        )


def _require_instance(meant: Binding, entry_id: str, instance_id: str) -> None:
    if meant.id.rpartition(":")[0] == instance_id.rpartition(":")[0]:
        is_meant = meant.id == instance_id
    else:
        # The replica's own node has passed the request on. It was one of the files there.
        is_meant = not entry_id.strip("0")
    if not is_meant:
        raise _unknown_at_start(meant.name, "it was added anew, or the daemon has restarted")


def _unknown_at_start(name: str, why: str) -> NoSuchThing:
    return NoSuchThing(
        f"{name} may not be the volume that had this name at the command's start.",
        f"{why}, so the command has left it alone",
        f"check it, and repeat the command:  replctl status {name}",
    )
