"""What a request would destroy: the result, its JSON form and its text.

`consequences.of` works it out. A confirmation prompt, its refusal and `--dry-run` all show it.
The field names are a public interface, which docs/operations/previews.md describes.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from repl.messages.sanitize import one_line
from repl.messages.units import describe_duration
from repl.system.typed_json import LENIENT

#: A prompt or an error names at most so many things of one kind.
BRIEF_ROWS: Final = 12


@dataclass(frozen=True, slots=True)
class LostVolume:
    """A volume that would be deleted."""

    name: str
    id: str


@dataclass(frozen=True, slots=True)
class LostReplica:
    """A replica that its volume would lose, or a copy in a wastebasket that would be erased."""

    volume: str
    node: str
    backing: str
    #: For how long its node would keep it in the wastebasket. 0 if it is erased at once.
    kept_s: int
    #: It is no longer a replica in use, because of an earlier move or deletion.
    is_former: bool = False
    #: How many snapshots a former replica holds. Its node does not report their names.
    former_snapshots: int = 0
    #: How many undo versions it has. No other replica has those.
    undo_versions: int = 0


@dataclass(frozen=True, slots=True)
class LostSnapshot:
    """A snapshot, and the nodes that would lose their copy of it."""

    volume: str
    name: str
    id: str
    nodes: tuple[str, ...]
    #: The nodes that are known to keep a usable copy.
    remains_on: tuple[str, ...] = ()
    #: When its schedule would delete it; 0 for at once.
    deleted_at_s: int = 0


@dataclass(frozen=True, slots=True)
class LostBackup:
    """A backup that would be deleted from its store."""

    #: "" if its manifest cannot be read.
    volume: str
    id: str
    #: When its snapshot was taken; 0 if that is not known.
    made_at_s: int = 0
    #: When it would be deleted; 0 for at once.
    deleted_at_s: int = 0


@dataclass(frozen=True, slots=True)
class Overwritten:
    """A volume whose present data would be replaced."""

    volume: str
    #: What takes its place, such as "the snapshot monday".
    source: str
    #: When that was taken; 0 if that is not known.
    made_at_s: int = 0


@dataclass(frozen=True, slots=True)
class Use:
    """Something that uses a volume on a node."""

    volume: str
    node: str
    how: str


@dataclass(frozen=True, slots=True)
class Unknown:
    """A node that has not said what it holds of a volume, or whether it uses that."""

    volume: str
    node: str


@dataclass(frozen=True, slots=True)
class Preview:
    """All that one request would destroy."""

    volumes: tuple[LostVolume, ...] = ()
    replicas: tuple[LostReplica, ...] = ()
    snapshots: tuple[LostSnapshot, ...] = ()
    backups: tuple[LostBackup, ...] = ()
    overwritten: tuple[Overwritten, ...] = ()
    in_use: tuple[Use, ...] = ()
    #: The volumes of which every node has answered that nothing uses them.
    unused: tuple[str, ...] = ()
    unknown: tuple[Unknown, ...] = ()
    notes: tuple[str, ...] = ()

    def __add__(self, other: Preview) -> Preview:
        names = [field.name for field in dataclasses.fields(self)]
        return Preview(**{name: getattr(self, name) + getattr(other, name) for name in names})

    def covers(self, later: Preview) -> bool:
        """Return whether a confirmation of this preview also holds for a later one."""
        kinds = "volumes", "replicas", "snapshots", "backups", "overwritten", "in_use", "unknown"
        return all(set(getattr(later, kind)) <= set(getattr(self, kind)) for kind in kinds)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON object, with lists in place of tuples."""
        return dict(json.loads(json.dumps(dataclasses.asdict(self))))

    @classmethod
    def from_json(cls, fields: object) -> Preview:
        """Invert `to_json`. A field of a later release is ignored."""
        return LENIENT.read(cls, fields, "preview")

    def as_result(self) -> dict[str, Any]:
        """Return the result of a dry run."""
        return {"dry_run": True, "preview": self.to_json()}


def describe(preview: Preview, rows_max: int | None = BRIEF_ROWS) -> str:
    """Return the preview as lines of text. With `rows_max` None, it leaves nothing out."""
    losses = {
        "volume": [f"{each.name} (id {each.id})" for each in preview.volumes],
        "data": [_describe_overwritten(each) for each in preview.overwritten],
        "replica": [_describe_replica(each) for each in preview.replicas],
        "snapshot": [_describe_snapshot(each) for each in preview.snapshots],
        "backup": [_describe_backup(each) for each in preview.backups],
    }
    lines = [
        f"  {kind:<8}  {one_line(row)}"
        for kind, rows in losses.items()
        for row in _shortened(rows, rows_max)
    ]
    if lines:
        lines.insert(0, "This would remove:")
    elif preview.unknown:
        lines.append("This would remove nothing that is known.")
    else:
        lines.append("This would remove no volume, replica, snapshot or backup.")
    remarks = (
        [f"{each.volume} is in use on {each.node}: {each.how}." for each in preview.in_use],
        [f"{volume} is not in use." for volume in preview.unused],
        [
            f"Unknown: {each.node} cannot say what it holds of {each.volume}."
            for each in preview.unknown
        ],
        preview.notes,
    )
    lines += [one_line(row) for rows in remarks for row in _shortened(rows, rows_max)]
    return "\n".join(lines)


def _shortened(rows: Sequence[str], rows_max: int | None) -> Sequence[str]:
    if rows_max is None or len(rows) <= rows_max:
        return rows
    return [*rows[:rows_max], f"and {len(rows) - rows_max} more, which --dry-run lists"]


def _describe_overwritten(data: Overwritten) -> str:
    taken = f", taken {_time(data.made_at_s)}" if data.made_at_s else ""
    return f"the present data of {data.volume}, replaced by {data.source}{taken}"


def _describe_replica(replica: LostReplica) -> str:
    details = [replica.backing]
    if replica.is_former:
        details.append("a former replica")
    if count := replica.former_snapshots:
        details.append(f"with {count} snapshot{'s' if count > 1 else ''}")
    if count := replica.undo_versions:
        details.append(f"with {count} undo version{'s' if count > 1 else ''}")
    fate = "ERASED at once"
    if replica.kept_s:
        fate = f"kept in the wastebasket for up to {describe_duration(replica.kept_s)}"
    return f"{replica.volume} on {replica.node} ({', '.join(details)}): {fate}"


def _describe_snapshot(snapshot: LostSnapshot) -> str:
    rest = "no other copy is known"
    if snapshot.remains_on:
        verb = "keeps" if len(snapshot.remains_on) == 1 else "keep"
        rest = f"{_listed(snapshot.remains_on)} {verb} a copy"
    if snapshot.deleted_at_s:
        rest = f"deleted after {_time(snapshot.deleted_at_s)}"
    return f"{snapshot.volume}@{snapshot.name} on {_listed(snapshot.nodes)}: {rest}"


def _listed(nodes: Sequence[str]) -> str:
    if len(nodes) < 3:
        return " and ".join(nodes)
    return f"{', '.join(nodes[:-1])} and {nodes[-1]}"


def _describe_backup(backup: LostBackup) -> str:
    text = f"{backup.id} of {backup.volume}" if backup.volume else backup.id
    if backup.made_at_s:
        text += f", taken {_time(backup.made_at_s)}"
    if backup.deleted_at_s:
        text += f": deleted after {_time(backup.deleted_at_s)}"
    return text


def _time(time_s: int) -> str:
    try:
        return datetime.fromtimestamp(time_s).astimezone().isoformat(" ", "seconds")
    except (OverflowError, ValueError, OSError):
        return "at an unknown time"
