"""Find the guests that have just begun to migrate away from this node.

The daemon reads libvirt's status files for that. To ask libvirt could deadlock, because a
migration's source waits for the destination's hook, which waits for this answer.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from repl.messages.errors import ReplError

#: libvirt keeps the status of each running guest here, as `NAME.xml`.
STATUS_FOLDER: Final = Path("/run/libvirt/qemu")
_JOB: Final = "migration out"
#: The job has this phase until the destination is prepared. A later one needs no new holder.
_PHASE: Final = "begin3"
#: VIR_MIGRATE_OFFLINE: only the definition is copied, and the guest stays.
_OFFLINE_FLAG: Final = 1 << 10


def departing_guests(folder: Path) -> list[str]:
    """Return the UUIDs of the guests whose migration awaits its destination. Raises ReplError."""
    try:
        names = os.listdir(folder)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise _unreadable(error) from error
    found = []
    for name in names:
        if not name.endswith(".xml"):
            continue
        try:
            status = (folder / name).read_bytes()
        except FileNotFoundError:
            continue  # the guest has just ended
        except OSError as error:
            raise _unreadable(error) from error
        if uuid := _uuid_if_departing(status):
            found.append(uuid)
    return sorted(found)


def _uuid_if_departing(status: bytes) -> str:
    # A host may run hundreds of guests, and few of their files are worth parsing.
    if _JOB.encode() not in status:
        return ""
    try:
        root = ElementTree.fromstring(status)
        job = root.find("job")
        if job is None or job.get("async") != _JOB or job.get("phase") != _PHASE:
            return ""
        if int(job.get("flags", ""), 16) & _OFFLINE_FLAG:
            return ""
    except (ElementTree.ParseError, ValueError, LookupError):
        return ""
    return root.findtext("domain/uuid", "")


def _unreadable(error: OSError) -> ReplError:
    return ReplError(
        "The daemon cannot read the status of libvirt's guests.",
        f"{error.filename!r}: {error.strerror}",
        "check that the daemon runs as root, and may read that path:  systemctl cat repld",
        code="ATTACH_FAILED",
    )
