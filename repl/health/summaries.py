"""The lines in which `replctl status` and the web page describe the state of a volume.

A `Line` is a label, such as "Why", and its text. A line without a label continues the one before.
The text may come from a peer or a client, and is not escaped here.
"""

from __future__ import annotations

from repl.api.schema import VolumeStatus
from repl.health import health
from repl.health.features import (
    backups,
    checked_reads,
    disks,
    failover,
    integrity,
    services,
    serving,
    snapshots,
    three,
)

Line = tuple[str, str]


def lines(volume: VolumeStatus) -> list[Line]:
    """Return one line for each thing that the volume has, such as a device or services."""
    if volume.get("is_former"):  # the other lines have advice, whose commands mean the present one
        return [("Device", text)] if (text := serving.device_line(volume)) else []
    texts = {
        "Change": three.change_line(volume),
        "Device": serving.device_line(volume),
        "Holder": serving.holder_line(volume),
        "Limits": serving.limits_line(volume),
        "Growing": disks.growth_line(volume),
        "Verified": integrity.verified_line(volume),
        "Damage": integrity.damage_line(volume),
        "Digests": integrity.digests_line(volume),
        "Reads": checked_reads.line(volume),
        "Snapshot": snapshots.line(volume),
        "Rollback": snapshots.rollback_line(volume),
        "Backup": backups.line(volume),
        "Expiring": backups.expiry_line(volume),
        "Notice": backups.notice_line(volume),
        "Standby": backups.standby_line(volume),
        "Undo": disks.undo_line(volume),
        "Failover": failover.line(volume, health.judge_volume(volume)),
        "Services": services.line(volume),
        "Clients": serving.clients_line(volume),
    }
    return [(label, text) for label, text in texts.items() if text]
