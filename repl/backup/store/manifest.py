"""The manifest: all that a store knows about one backup."""

from __future__ import annotations

import base64
import calendar
import contextlib
import dataclasses
import json
import re
import secrets
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from repl.backup.store import names
from repl.messages import pvc
from repl.system.typed_json import JsonReader

ID_PATTERN: Final = re.compile(r"\d{8}-\d{6}-[0-9a-f]{12}")

_ID_TIME: Final = "%Y%m%d-%H%M%S"
#: The last second that an id can tell.
_TIME_S_MAX: Final = calendar.timegm((9999, 12, 31, 23, 59, 59))
_READER: Final = JsonReader(takes_any_integer=True)
_SHOWN: Final = (
    *("id", "volume", "made_at_s", "size_bytes", "snapshot_name", "snapshot_id", "node"),
    *("volume_id", "read_bytes", "stored_bytes", "line", "parent_line", "owner", "set_id"),
)


def new_id(made_at_s: int) -> str:
    return f"{time.strftime(_ID_TIME, time.gmtime(made_at_s))}-{secrets.token_hex(6)}"


def time_of(backup_id: str) -> int:
    """Return the time that an id tells, or 0 if it tells none."""
    with contextlib.suppress(ValueError):
        return calendar.timegm(time.strptime(backup_id.rpartition("-")[0], _ID_TIME))
    return 0


def id_after(ids: Iterable[str], made_at_s: int) -> str:
    """Return a new id that sorts after all `ids`, also if a clock was or is wrong."""
    for each in sorted(ids, reverse=True):
        # No backup has an id that tells no time, but a stray object may.
        with contextlib.suppress(ValueError):
            time_s = calendar.timegm(time.strptime(each.rpartition("-")[0], _ID_TIME))
            if time_s < _TIME_S_MAX:
                return new_id(max(made_at_s, time_s + 1))
    return new_id(made_at_s)


@dataclass(frozen=True, slots=True)
class SetMember:
    """One backup of a set, as each manifest of that set lists it."""

    id: str
    volume: str
    line: str


@dataclass(frozen=True, slots=True)
class Manifest:
    """The field names are the stored format."""

    id: str
    volume: str
    made_at_s: int
    size_bytes: int
    #: The snapshot that was read. Its bookmark gives the next backup its changes.
    snapshot_name: str
    snapshot_id: str
    #: The node that was read, and the id that tells its volume from others of that name.
    node: str = ""
    volume_id: str = ""
    read_bytes: int = 0
    stored_bytes: int = 0
    #: The names of the pages, joined.
    pages: bytes = dataclasses.field(default=b"", repr=False)
    #: The volume's line, its parent, and the line that the last activation has begun.
    line: str = ""
    parent_line: str = ""
    root_line: str = ""
    #: The ids of the last backups of other lines whose instants this volume has passed through.
    succeeds: list[str] = dataclasses.field(default_factory=list)
    #: The generation's counter and the snapshot's order. They grow within a line, without a clock.
    position: list[int] = dataclasses.field(default_factory=list)
    #: Each chunk was stored or read back at this time or later. 0 if that is not known.
    fresh_at_s: int = 0
    #: The next slice that a backup compares with its snapshot, and when the last one was due.
    compared_slice: int = 0
    compared_at_s: int = 0
    #: The chunks that differed from the base although the change map did not say so.
    missed_chunks: int = 0
    #: The keys of the volume's table, without its placement and without secrets.
    settings: dict[str, Any] = dataclasses.field(default_factory=dict, repr=False)
    #: The volume's PersistentVolumeClaim, or "".
    pvc: str = ""
    #: The label by which Proxmox knows the volume, or "".
    owner: str = ""
    #: How many replicas the volume was to have. Up to release 0.4, that is not recorded.
    replicas: int = 2
    #: The period of the schedule that made it. 0 if an operator did, and up to release 0.5.
    every_s: int = 0
    #: The backups of one joint snapshot, this one among them. Empty for a backup of one volume.
    members: list[SetMember] = dataclasses.field(default_factory=list)

    @property
    def set_id(self) -> str:
        """The id of its set's first backup, or "" if it is in no set."""
        return self.members[0].id if self.members else ""

    @property
    def is_first(self) -> bool:
        """Whether its own volume's rules decide how long it stays."""
        return self.set_id in ("", self.id)

    @property
    def others(self) -> list[SetMember]:
        """The other backups of its set."""
        return [each for each in self.members if each.id != self.id]

    def page(self, number: int) -> bytes:
        """Return the name of a page. Behind the image's end there are zeroes."""
        start = number * names.NAME_BYTES
        return self.pages[start : start + names.NAME_BYTES] or names.ZEROES

    def stored_pages(self) -> list[bytes]:
        return names.stored(names.split(self.pages))

    def summary(self) -> dict[str, Any]:
        """Return the fields that the commands show."""
        return {name: getattr(self, name) for name in _SHOWN} | {"pvc": pvc.to_json(self.pvc)}

    def encode(self) -> bytes:
        fields = dataclasses.asdict(self) | {"pages": base64.b64encode(self.pages).decode()}
        return json.dumps(fields).encode()

    @classmethod
    def decode(cls, data: bytes) -> Manifest:
        """Ignore unknown fields. Raises ValueError, KeyError, TypeError."""
        found = dict(json.loads(data))
        found["pages"] = base64.b64decode(found["pages"], validate=True)
        # A backup of 0.3 belongs to its volume's first line.
        found = dict.fromkeys(("line", "root_line"), found.get("volume_id", "")) | found
        return _READER.read(cls, found, "manifest")
