"""Events: each has a stable code, a severity, a one-sentence message and fields.

The log, `replctl events`, the control API and monitoring all show the same message under the same
code. `EVENTS` lists all codes with their severity, and `docs/reference/events.md` is generated
from it. A test checks that each code is emitted somewhere.

This module has no project imports, because both the pure core and the command line use it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

INFO, WARNING, ERROR = "info", "warning", "error"
SEVERITIES = (INFO, WARNING, ERROR)

#: Code → (severity, what it means).
EVENTS: dict[str, tuple[str, str]] = {
    "DAEMON_STARTED": (INFO, "The daemon is up."),
    "DAEMON_STOPPED": (INFO, "The daemon was stopped cleanly."),
    "CONFIG_RELOADED": (INFO, "The configuration was reloaded."),
    "RELOAD_FAILED": (ERROR, "A reload changed nothing; the field `error` has the code."),
    "VOLUME_ADDED": (INFO, "A reload added a volume."),
    "VOLUME_REMOVED": (INFO, "A reload removed a volume."),
    "ADDRESS_WAITING": (WARNING, "The daemon cannot listen on a TCP address, and keeps trying."),
    "ADDRESS_READY": (INFO, "The daemon listens on a host name, or on an address it waited for."),
    "VOLUME_STARTED": (INFO, "Pacemaker or an operator started a volume that was stopped."),
    "VOLUME_STOPPED": (INFO, "Pacemaker or an operator stopped a volume."),
    "WORKER_STARTED": (INFO, "A volume's worker process is up and has reported its status."),
    "WORKER_ENDED": (ERROR, "A volume's worker process ended unexpectedly and is restarted."),
    "TLS_PROXY_ENDED": (
        WARNING,
        "A TLS proxy process died, disconnecting its NBD clients.",
    ),
    "CERTIFICATE_EXPIRING": (WARNING, "A certificate expires within 30 days. Emitted once a day."),
    "CERTIFICATE_EXPIRED": (ERROR, "A certificate has expired, so new connections fail."),
    "CERTIFICATE_UNUSABLE": (ERROR, "A certificate's files are damaged, or it does not fit."),
    "CERTIFICATE_CHANGED": (INFO, "New connections use another certificate."),
    "WORKER_SILENT": (WARNING, "A volume's worker process does not respond."),
    "VOLUME_NOT_OPENED": (ERROR, "A volume could not be opened; the field `error` has the code."),
    "METADATA_DAMAGED": (
        WARNING,
        "Part of the metadata was damaged; the text says how it was read.",
    ),
    "STORAGE_IN_RAM": (WARNING, "A backing or the state directory is in RAM; a reboot erases it."),
    "BACKING_EXPOSED": (WARNING, "The host may activate LVM or md inside a backing device."),
    "BACKING_UNVERIFIED": (
        WARNING,
        "A backing device's identity could not be verified at this start.",
    ),
    "BACKING_DOUBTED": (
        WARNING,
        "A backing may lack data that this node wrote, so all of it is compared with the peer.",
    ),
    "BACKING_DRBD": (WARNING, "A backing still carries DRBD's metadata."),
    "BACKING_LARGER": (WARNING, "An adopted backing extends beyond the end of the volume."),
    "SIZE_DIFFERS": (WARNING, "The configured size is not the stored one, which is used."),
    "REPLICA_RESIZED": (INFO, "This node has stored a new size for its replica."),
    "VOLUME_GROWN": (INFO, "Every member has grown, and new clients get the new size."),
    "GROW_FAILED": (ERROR, "This replica cannot take its peer's size, so it is not replicated."),
    "CACHE_LOST": (WARNING, "This node lost power, and its replica may have lost unsynced writes."),
    "DISK_FULL": (ERROR, "No space is left for the local replica. Requests wait; none fails."),
    "DISK_HAS_ROOM": (INFO, "The local replica has free space again; waiting requests continue."),
    "NODE_UNFIT": (WARNING, "This node has an ailment, and cannot serve the volume well."),
    "NODE_FIT": (INFO, "This node has no ailment any more."),
    "GAVE_WAY": (ERROR, "This unfit primary has given the volume up to its peer."),
    "PEER_LEFT_BEHIND": (WARNING, "The primary continues without a peer whose disk is slow."),
    "SPACE_NOT_RESERVED": (WARNING, "A backing's space could not be reserved as configured."),
    "DISK_FAILED": (ERROR, "The local replica has failed and is no longer used."),
    "SECTOR_REPAIRED": (WARNING, "An unreadable range was rewritten with the peer's data."),
    "VOLUME_RENAMED": (INFO, "The volume has taken over the metadata of its former name."),
    "PEER_RENAMED": (INFO, "A peer with a new name has shown the replica of the former peer."),
    "MARKED_OUTDATED": (
        WARNING,
        "This replica lacks newer writes of its peer and is marked outdated.",
    ),
    "NODE_WAS_ABSENT": (
        WARNING,
        "This process was paused; clients wait until the peer is revalidated.",
    ),
    "ROLE_PRIMARY": (INFO, "This node is primary."),
    "ROLE_SECONDARY": (INFO, "This node is secondary."),
    "PROMOTED": (INFO, "A promotion was granted; the text gives the evidence and the operator."),
    "RESUMED": (INFO, "This node was primary before a restart and has resumed that role."),
    "STEPPED_DOWN": (WARNING, "This node was forced to become secondary; its clients were closed."),
    "SET_CHANGED": (INFO, "A new generation has begun; the text gives its in-sync set and cause."),
    "FROZEN": (ERROR, "Requests wait for the peer, the arbiter or an operator's permit."),
    "THAWED": (INFO, "Requests continue after a freeze."),
    "ALONE_PERMITTED": (WARNING, "A primary got a permit to continue without its peer."),
    "ARBITER_UNREACHABLE": (WARNING, "The arbiter cannot be used. Replication continues."),
    "ARBITER_RESTORED": (WARNING, "A restored or rebuilt etcd may have lost a claim."),
    "ARBITER_REACHABLE": (INFO, "The arbiter answers again."),
    "VOTER_LOST": (WARNING, "An etcd voter does not answer, has no leader, or falls behind."),
    "VOTER_FILLING": (WARNING, "An etcd voter's database has reached 80 % of its quota."),
    "VOTER_BACK": (INFO, "An etcd voter that was lost answers again."),
    "VOTERS_ON_LOOPBACK": (WARNING, "All etcd voters run on this machine, and fail with it."),
    "FENCING_REQUESTED": (WARNING, "This node asks Pacemaker to fence a peer that it has lost."),
    "FENCING_FAILED": (ERROR, "Pacemaker did not fence the peer. This node asks again later."),
    "PEER_FENCED": (WARNING, "Pacemaker confirms that the peer was fenced."),
    "PEER_STOPPED": (INFO, "Pacemaker confirms that the volume was stopped on the peer."),
    "FAILOVER_ARMED": (INFO, "This node may claim the volume if it loses its peer."),
    "FAILOVER_DISARMED": (WARNING, "This node may not claim the volume until it is armed again."),
    "FAILOVER_PAUSED": (WARNING, "An operator paused the volume's automatic failover."),
    "FAILOVER_RESUMED": (INFO, "An operator resumed the volume's automatic failover."),
    "SERVES_AFTER_OUTAGE": (WARNING, "A node serves although its absent peer may have more."),
    "CLAIM_GRANTED": (WARNING, "The arbiter lets this node continue, or take over, alone."),
    "SERVICE_STARTED": (INFO, "A service of the volume was started, or found running."),
    "SERVICE_STOPPED": (INFO, "A service of the volume was stopped."),
    "SERVICE_FAILED": (ERROR, "A service did not start, keep running or stop."),
    "SERVICES_UNFORMATTED": (WARNING, "The services wait until the volume has a filesystem."),
    "MOUNT_HIDES_FILES": (WARNING, "A `mount:` service has mounted over files in its directory."),
    "DEVICE_NOT_SYNCED": (WARNING, "A local device could not be synced before it lost its volume."),
    "MOUNT_FORCED_OFF": (WARNING, "A mount that had to go was in use, and was force-detached."),
    "MOUNT_THAWED": (WARNING, "A frozen filesystem was thawed; the text says why."),
    "MOUNT_OPTIONS_PENDING": (WARNING, "An adopted mount is in use, and may lack its options."),
    "FILESYSTEM_NOT_GROWN": (WARNING, "A `mount:` service could not let its filesystem grow."),
    "LETTING_GO": (WARNING, "This node may have been replaced, and gives up services and device."),
    "SWITCH_STARTED": (INFO, "This primary has begun to move the volume to its peer."),
    "SWITCHED": (INFO, "The volume and its services have moved to the peer."),
    "SWITCH_FAILED": (ERROR, "A switch did not complete; the text says which node is primary."),
    "PEER_CONNECTED": (INFO, "A peer is connected; the text gives the handshake's decision."),
    "PEER_DISCONNECTED": (WARNING, "The connection to a peer has ended."),
    "PEER_REFUSED": (ERROR, "The handshake with a peer ended in a refusal."),
    "PEER_UNREACHABLE": (INFO, "Connecting to a peer fails. Emitted once for each reason."),
    "PEER_SLOW": (WARNING, "A peer is slow to reply, and is disconnected if that continues."),
    "PEER_PROMPT": (INFO, "A peer that was slow replies in time again."),
    "PEER_IN_SYNC": (INFO, "A peer's replica holds every write."),
    "PEER_BROKE_PROTOCOL": (WARNING, "A peer violated the protocol and was disconnected."),
    "PEER_DISABLED": (WARNING, "An operator disconnected the volume from its peer."),
    "PEER_ENABLED": (INFO, "An operator allowed the volume to connect to its peer again."),
    "RESYNC_STARTED": (INFO, "A resync has started; the text gives the bytes that it covers."),
    "RESYNC_FINISHED": (INFO, "A resync has finished; the text gives its size and duration."),
    "RESYNC_INTERRUPTED": (WARNING, "A resync ended early; the text gives the bytes that remain."),
    "RESYNC_STALLED": (WARNING, "A resync makes no progress."),
    "RESYNC_MOVING": (INFO, "A stalled resync makes progress again."),
    "RESYNC_PAUSED": (WARNING, "An operator paused the volume's resyncs."),
    "RESYNC_RESUMED": (INFO, "An operator resumed the volume's resyncs."),
    "RESYNC_LIMITED": (INFO, "An operator set or lifted the resync rate limit."),
    "FULL_COMPARISON_ORDERED": (WARNING, "An operator started a full resync of this replica."),
    "FULL_RESYNC_COMPARED": (INFO, "A full resync has ended; the text gives what differed."),
    "VERIFY_STARTED": (INFO, "A verify has started, or continues where it was stopped."),
    "VERIFY_STOPPED": (INFO, "A verify or a repair was stopped before its end."),
    "VERIFY_FINISHED": (INFO, "A verify has finished; the text gives the bytes that differ."),
    "REPLICAS_DIFFER": (WARNING, "The replicas differ, although both count as in sync."),
    "REPAIR_STARTED": (WARNING, "An operator has the blocks that differ overwritten."),
    "REPAIR_FINISHED": (INFO, "A repair has finished; the text gives the bytes that it copied."),
    "COPY_ADOPTED": (WARNING, "An operator declared this replica to be the volume's data."),
    "COPY_DISCARDED": (
        WARNING,
        "An operator discarded this replica; it is resynced from the peer.",
    ),
    "SPLIT_BRAIN_FOUND": (ERROR, "Both replicas acknowledged writes that the other lacks."),
    "RESOLVE_ORDERED": (
        WARNING,
        "An operator on this node chose the replica that survives a split-brain.",
    ),
    "COPY_KEPT": (
        WARNING,
        "This replica survives a split-brain; the peer's changes are discarded.",
    ),
    "COPY_GIVEN_UP": (WARNING, "This replica's changes since a split-brain are discarded."),
    "UNDO_KEPT": (INFO, "This replica's content is kept as an undo version."),
    "UNDO_NOT_KEPT": (WARNING, "This replica's content is discarded without an undo version."),
    "UNDO_PARTIAL": (WARNING, "An undo version is no longer whole; only its saved blocks remain."),
    "UNDO_DELETED": (INFO, "An operator deleted an undo version."),
    "SNAPSHOT_TAKEN": (INFO, "A snapshot was taken."),
    "SNAPSHOT_DELETED": (INFO, "An operator or the schedule deleted a snapshot."),
    "SNAPSHOT_FETCHED": (INFO, "This node has copied a snapshot from its peer."),
    "SNAPSHOT_RENAMED": (WARNING, "The nodes had two snapshots of one name; the older is renamed."),
    "SNAPSHOT_MISSED": (WARNING, "This node could not store a snapshot that its peer has."),
    "SNAPSHOT_DAMAGED": (ERROR, "A part of a snapshot cannot be read on this node."),
    "SNAPSHOT_SPACE_LOW": (WARNING, "The snapshots take 80 % of the space that they may have."),
    "SNAPSHOT_GIVEN_UP": (ERROR, "This node has given up a snapshot, for room or after damage."),
    "SNAPSHOTS_LOST": (ERROR, "This node has given up all snapshots and bookmarks of a volume."),
    "SNAPSHOT_PROGRAM_FAILED": (WARNING, "The program `snapshot_after` has failed."),
    "SCHEDULE_FAILED": (WARNING, "The schedule could not take or delete a snapshot."),
    "RESYNC_IMAGE_LOST": (INFO, "A resync target cannot keep its last whole image."),
    "ROLLBACK_STARTED": (WARNING, "The volume is being rolled back to a snapshot."),
    "ROLLBACK_FINISHED": (INFO, "A rollback has ended, and clients are served again."),
    "ROLLBACK_UNFINISHED": (ERROR, "A rollback cannot go on, and no client is served."),
    "ROLLBACK_ABANDONED": (WARNING, "An operator has ended a rollback before it was complete."),
    "BACKUP_PUBLISHED": (INFO, "This node has made a backup."),
    "BACKUP_TAKEN_OVER": (WARNING, "The secondary failed at a backup, so the primary makes it."),
    "BACKUP_FAILED": (ERROR, "A scheduled backup or its prune has failed, and is tried again."),
    "BACKUP_OVERDUE": (ERROR, "A volume has had no backup for two periods of its schedule."),
    "SPLIT_BRAIN_RESOLVED": (INFO, "The diverged replicas share one lineage again."),
    "FORK_DISCARDED": (
        WARNING,
        "A generation that acknowledged no write was discarded automatically.",
    ),
    "CLIENTS_CHANGED": (INFO, "NBD clients connected or disconnected. At most one event in 5 s."),
    "CLIENT_REFUSED": (WARNING, "An NBD client was refused."),
    "FORWARDING_STARTED": (INFO, "The peer now executes the requests of this node's clients."),
    "FORWARDING_WAITS": (WARNING, "Requests have waited for a primary for 2 s."),
    "FORWARDING_REFUSED": (WARNING, "The peer takes no forwarded requests."),
    "CLIENTS_CLOSED": (WARNING, "Clients could not ride through safely, and were closed."),
    "HOOK_FAILED": (WARNING, "The `[hook]` command failed, or was killed after its time limit."),
    "HOOK_OVERLOADED": (WARNING, "Too many events wait for the hook, so it misses some."),
    "WATCHDOG_UNUSABLE": (WARNING, "The hardware watchdog cannot be opened, fed or stopped."),
    "WATCHDOG_STARVED": (ERROR, "This node cannot let go of a volume; the watchdog will reset it."),
    "WATCHDOG_CALLED_OFF": (INFO, "The reset by the watchdog is no longer due."),
    "LOG_LINES_LOST": (WARNING, "The log takes no more lines, so the daemon drops them."),
    "WEB_CROWDED": (WARNING, "The web page is at a limit. At most one event a minute."),
    "EVENTS_LOST": (WARNING, "A gap in the stream: events that this client will not receive."),
}


class Note(NamedTuple):
    """An event or, if `code` is empty, a plain log line."""

    level: str
    text: str
    code: str = ""
    fields: dict[str, Any] = {}  # noqa: RUF012  (a NamedTuple's default; never changed)


def event(code: str, text: str, fields: dict[str, Any]) -> Note:
    """Build the event with this code, which must be registered in `EVENTS`."""
    assert code in EVENTS, f"unregistered event code {code}"
    return Note(EVENTS[code][0], text, code, fields)
