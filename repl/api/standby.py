"""The text in which a standby's generation tells what the volume follows and holds."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final, cast

from repl.api.schema import StandbyStatus

#: How often a standby looks for a new backup, unless its operator says otherwise.
EVERY_S: Final = 30
RESTORED_STEM: Final = "restored-"
#: It precedes the id in the name of a restore that has left out what it could not read.
SALVAGED_STEM: Final = "salvaged-"
#: The kinds and names of the snapshots that a restore or an update of a standby leaves.
_LEFTOVERS: Final = (("restored", RESTORED_STEM), ("rollback", "before-update-"))
_BLANK: Final[dict[str, Any]] = {
    "store": "",
    "key_file": "",
    "credentials_file": "",
    "source": "",
    "every_s": EVERY_S,
    "backup": "",
    "made_at_s": 0,
    "line": "",
    "root_line": "",
    "position": [],
}


def encode(standby: StandbyStatus | None) -> str:
    if standby is None:
        return ""
    return json.dumps({key: value for key, value in standby.items() if key in _BLANK})


def decode(text: str) -> StandbyStatus | None:
    """Return None for an ordinary volume. A field that the text lacks is blank."""
    if not text:
        return None
    try:
        found = dict(json.loads(text))
    except (ValueError, TypeError, RecursionError):
        found = {}
    fields = {k: found[k] if type(found.get(k)) is type(v) else v for k, v in _BLANK.items()}
    fields["position"] = [each for each in fields["position"] if type(each) is int]
    return cast(StandbyStatus, fields)


def snapshot_name(backup_id: str) -> str:
    """Return the name of the snapshot that a restore of this backup leaves."""
    return f"{RESTORED_STEM}{backup_id}"


def is_leftover(snapshot: Mapping[str, Any]) -> bool:
    """Return whether the next restore onto its volume deletes a listed snapshot."""
    return any(
        snapshot["kind"] == kind and snapshot["name"].startswith(stem) for kind, stem in _LEFTOVERS
    )


#: It stands for a backup's id in the restore that fills a new volume from a snapshot.
COPY_ID: Final = "copy"
COPY_SNAPSHOT: Final = snapshot_name(COPY_ID)
