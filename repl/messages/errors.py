"""User-facing errors: what happened, why, what to run next, and a stable code.

There is one class for each exit status, so the status depends on the kind of failure and not on
where it was detected. The codes are part of the public interface. `CODES` lists all of them, and a
test checks that no other is raised. This module has no project imports.
"""

from __future__ import annotations

from typing import Any, ClassVar

CODES: dict[str, str] = {
    "UNEXPECTED": "An unforeseen failure; the log has the details.",
    "USAGE": "The command's arguments are invalid.",
    "DAEMON_UNREACHABLE": "No repld responds on the control socket.",
    "NO_SUCH_VOLUME": "This node's configuration has no volume of that name.",
    "NO_SUCH_PEER": "The volume has no peer of that name.",
    "WORKER_SILENT": "The volume's worker process does not respond, or is being restarted.",
    "VOLUME_STOPPED": "The volume is stopped on this node.",
    "WRONG_ENGINE": "The command does not go with the node's `[failover] engine`.",
    "WRONG_NODE_NAME": "Pacemaker has another name for this node than `[node] name`.",
    "TIMED_OUT": "The command or the awaited state did not complete in time.",
    "NOT_CONFIRMED": "The command needs a confirmation that was not given.",
    "CONFIG_INVALID": "The configuration cannot be used; nothing was started or changed.",
    "CONFIG_UNREADABLE": "The configuration file cannot be read.",
    "CONFIG_NOT_EDITED": "The command cannot change the configuration file.",
    "RELOAD_NEEDS_RESTART": "A changed key needs a restart of the daemon; nothing was reloaded.",
    "RELOAD_PENDING": "The configuration files have other changes that were not reloaded yet.",
    "VOLUME_EXISTS": "The configuration already has a volume or a file of that name.",
    "VOLUME_IN_USE": "The volume is in use, so it is not removed.",
    "DAEMON_TOO_OLD": "The running daemon is of a release that lacks the command.",
    "TLS_FILE_EXISTS": "A certificate or key already exists, and is not overwritten.",
    "TLS_AUTHORITY_EXPIRED": "The CA has expired, and signs no certificate.",
    "TLS_ROTATION_UNFINISHED": "The old CA cannot be dropped, because certificates depend on it.",
    "CLUSTER_EXISTS": "The directory for a new cluster is not empty.",
    "CLUSTER_DIRECTORY": "The directory holds no cluster, or its files are damaged.",
    "CLUSTER_BUNDLE": "The bundle is unreadable or damaged, or its certificates are not valid now.",
    "CLUSTER_WRONG_MACHINE": "This machine does not have the address that the bundle is for.",
    "CLUSTER_CONFLICT": "The installed files or the running voters do not match the cluster.",
    "CLUSTER_ETCD_TOO_OLD": "The machine's etcd is older than 3.4, or than the other voters'.",
    "CLUSTER_VOTER_LOST": "The machine's voter has lost its data, and needs a new bundle.",
    "CLUSTER_MACHINE_ALIVE": "The voter of the machine that is to be replaced still answers.",
    "CLUSTER_VOTE_UNFINISHED": "The voter that is to get a vote does not run, or falls behind.",
    "CLUSTER_BUSY": "Another cluster command is working in the same directory.",
    "CLUSTER_FILE": "A cluster command cannot read or write a file.",
    "CLUSTER_START_FAILED": "A unit could not be enabled, started or stopped.",
    "REPORT_FILE": "The archive of `replctl report` cannot be written, or exists already.",
    "PERMISSION": "This user lacks the permission.",
    "ADDRESS_IN_USE": "Another process listens on the address or socket.",
    "STATE_DIR_IN_USE": "Another repld uses this state directory.",
    "CALLER_GONE": "The command was not run: its client is not known to be waiting any longer.",
    "NO_REPLICA_HERE": "The command concerns this node's replica, and the node has none.",
    "NODE_UNREACHABLE": "Another node cannot be reached, so the command was not run there.",
    "NODE_REFUSES": "Another node takes no call from this one, so the command was not run there.",
    "NODE_SILENT": "Another node got the command and has not answered. It may have run it.",
    "VOLUME_BUSY": "Another role change of this volume is in progress.",
    "BACKING_MISSING": "The metadata exists but the backing does not. No new backing is created.",
    "BACKING_UNREADABLE": "The backing cannot be opened.",
    "BACKING_SIZE": "The backing is smaller than the volume, or gives no size where none is set.",
    "BACKING_FOREIGN": "The backing is not the one that the metadata was made for.",
    "BACKING_UNKNOWN": "The backing holds data of unknown origin and the volume has no metadata.",
    "BACKING_IN_USE": "Another process uses the backing or has locked the metadata.",
    "METADATA_CORRUPT": "The metadata cannot be trusted.",
    "METADATA_FORMAT": "The metadata has another format version.",
    "METADATA_MISMATCH": "The metadata belongs to another volume, or has too many peers.",
    "GROW_SMALLER": "The size is below the volume's. A volume never shrinks.",
    "GROW_NO_ROOM": "A node's backing or state directory cannot hold the new size.",
    "GROW_NOT_BLANK": "A backing holds data behind the volume's end, or cannot be read there.",
    "GROW_INCOMPLETE": "A grow was interrupted, or its device or filesystem could not follow.",
    "DISK_FAILED": "The local replica has failed: a read, a write or a sync returned an error.",
    "PROMOTE_NO_EVIDENCE": "This node cannot rule out that another node is primary.",
    "PROMOTE_NOT_FENCED": "The peer does not answer, and Pacemaker has not fenced or stopped it.",
    "PROMOTE_OUTDATED": "This replica is outdated: it lacks writes that another replica has.",
    "PROMOTE_INCONSISTENT": "This replica is inconsistent: a resync to it has not finished.",
    "PROMOTE_CACHE_LOST": "This replica may have lost unsynced writes in a power failure.",
    "PROMOTE_FOREIGN": "The replica belongs to another volume than the cluster's of that name.",
    "PROMOTE_FRESH": "The volume has no generation of data yet.",
    "PROMOTE_PEER_REFUSED": "The connected peer does not agree to the promotion.",
    "PROMOTE_HANDSHAKE": "A handshake with the peer is in progress.",
    "PROMOTE_UNRECORDED": "A forced promotion has not reached etcd, and has not waited 11 s yet.",
    "PROMOTE_SETTLING": "A resync between the two nodes has not finished.",
    "PROMOTE_RELEASED": "This node gave its peer a promotion grant when it stopped.",
    "CONTINUE_NOT_NEEDED": "The volume is not waiting for a permit to continue degraded.",
    "FAILOVER_MANUAL": "The node has no failover engine, so there is nothing to pause or resume.",
    "FAILOVER_MANAGED": "Pacemaker manages the volume, so its own commands do this.",
    "FAILOVER_NO_RECORD": "The arbiter has no current record of the volume that could be paused.",
    "ARBITER_UNREACHABLE": "The arbiter does not answer, or its answer cannot be used.",
    "PEER_NOT_IN_SYNC": "The command needs a peer that is connected and in sync.",
    "PEER_TOO_OLD": "The peer runs a release that lacks what the command needs.",
    "PEER_IS_CONNECTED": "The peer that was declared dead is connected.",
    "DEMOTE_CLIENTS": "NBD clients are connected to the export.",
    "ADOPT_NOT_NEEDED": "The volume's metadata already records data.",
    "ADOPT_LAST_COPY": "The replica to be discarded may be the only one with all the data.",
    "ADOPT_SIZE": "The volume would cut off the backing's data, or include DRBD's metadata.",
    "ADOPT_STALE": "DRBD's metadata marks the backing as outdated or inconsistent.",
    "ADOPT_PRIMARY": "A primary's replica cannot be discarded.",
    "RESYNC_PRIMARY": "A primary's replica cannot be the target of a full resync.",
    "RESYNC_SOURCE": "The named node's replica cannot be the source of a full resync now.",
    "RESYNC_NEWER": "This replica holds writes that the named node's replica lacks.",
    "VERIFY_RUNNING": "Another verify or repair of the volume is running.",
    "NO_DIGESTS": "The replica has no stored digests against which it could check itself.",
    "NO_CATALOGUE": "The node has no `[cluster]` table, so its volumes are in its files.",
    "CATALOGUE_UNAVAILABLE": "The catalogue cannot be used, because etcd does not answer.",
    "NOT_IN_CATALOGUE": "The volume is defined in the nodes' files.",
    "STRAY_ENTRY": "Only an old copy of the catalogue names this volume.",
    "NAME_IN_BOTH": "The catalogue and a node's files have a volume of the same name.",
    "NO_SUCH_NODE": "The cluster has no node of that name.",
    "NO_PLACE": "No node, or not the named one, can take a replica.",
    "NODE_IN_USE": "A node that runs cannot be removed while it has or uses a volume.",
    "NODE_LAGS": "The change is recorded, but a node has not carried it out yet.",
    "SETTING_REFUSED": "A node does not accept a setting of a volume.",
    "MOVE_FAILED": "The move has ended without the new replica. The old one stays.",
    "NO_SUCH_DISK": "The node has no such directory in `[cluster] backings`.",
    "DISK_UNUSABLE": "A node's disk lacks its mark, has another one, or cannot be written.",
    "MOVE_BLOCKED": "A move makes no progress. It goes on when the cause is removed.",
    "REPLICA_KEPT": "A former replica may hold data that the volume lacks, so it is not deleted.",
    "CREATION_LOST": "The node that was to create a volume on one replica has lost its state.",
    "PVC_UNKNOWN": "No PersistentVolumeClaim is recorded for the volume.",
    "PVC_AMBIGUOUS": "Several volumes have the same PersistentVolumeClaim.",
    "NOT_KEPT": "No node that is up has a usable replica of the volume in its wastebasket.",
    "KEPT_NOT_CURRENT": "The kept replica may lack writes from before the deletion.",
    "SNAPSHOTS_AT_STAKE": "The change would drop snapshots, and was not confirmed.",
    "SERVICE_REJECTED": "A service that was added has not started, and was taken out again.",
    "ORDER_UNCERTAIN": "The answer to a change of the catalogue was lost. It may be recorded.",
    "OTHER_REPLICA_HAS_DATA": "Another replica may hold the volume's data, so none is adopted.",
    "PRIMARY_ANSWERS": "Another node has just answered that it is the volume's primary.",
    "HEALING_WAITS": "A lost replica is not rebuilt until an operator acts.",
    "VERIFY_RANGE": "The range to verify does not lie within the volume.",
    "NOTHING_TO_REPAIR": "No difference between the replicas is known.",
    "SPLIT_BRAIN": "The replicas have diverged: each has writes that the other lacks.",
    "ATTACH_IMPOSSIBLE": "This machine or daemon cannot provide a block device for the volume.",
    "ATTACH_FAILED": "The volume's device could not be created or removed.",
    "ATTACH_BUSY": "Another command is attaching, detaching, mounting or unmounting the volume.",
    "ATTACH_FROZEN": "Requests to the volume's device are waiting for the daemon.",
    "WRITES_LOST": "The volume's device was force-detached before all its data was written.",
    "NOT_ATTACHED": "The volume has no device on this node.",
    "NOT_PRIMARY": "The volume is not primary on this node.",
    "DEVICE_IN_USE": "The volume's device is mounted or otherwise in use.",
    "NOT_SPLIT": "There is no split-brain to resolve.",
    "RESOLVE_PRIMARY": "The replica whose changes would be discarded is primary.",
    "RESOLVE_DECIDED": "The other replica was already chosen, and that choice is stored.",
    "RESOLVE_RACED": "The opposite choice was made on the other node at the same time.",
    "RESOLVE_INTERRUPTED": "The connection broke before the choice was confirmed.",
    "RESOLVE_PEER_REFUSED": "The peer refuses to take part in resolving the split-brain.",
    "NO_SUCH_SNAPSHOT": "The volume has no snapshot of that name.",
    "SNAPSHOT_NAME": "A snapshot's name is empty, is too long, or has a character it may not have.",
    "SNAPSHOT_EXISTS": "The volume has a snapshot of that name already.",
    "SNAPSHOT_LIMIT": "The volume has as many snapshots as it may have.",
    "SNAPSHOT_IN_USE": "The snapshot is mounted, or an NBD client has it open.",
    "SNAPSHOT_NOT_HELD": "A node that needs the snapshot does not hold it.",
    "SNAPSHOT_FAILED": "A snapshot could not be taken, read or deleted.",
    "NO_FILESYSTEM": "The snapshot, or its partition, holds no filesystem that can be mounted.",
    "MOUNT_PARTITION": "The snapshot has several filesystems, or lacks the named partition.",
    "ROLLBACK_CLIENTS": "A rollback or a restore needs the volume's services and clients stopped.",
    "ROLLBACK_UNFINISHED": "A rollback to a snapshot has begun and has not ended.",
    "NO_SUCH_STORE": "The directory or prefix holds no backup store.",
    "NO_SUCH_BACKUP": "The store has no backup with that id.",
    "STORE_EXISTS": "The place for a new backup store is not empty.",
    "STORE_FORMAT": "The backup store has a format that this release does not know.",
    "STORE_CREDENTIALS": "The credentials for S3 are missing or malformed.",
    "STORE_DENIED": "The backup store refuses this user or these credentials.",
    "STORE_FULL": "The backup store has no room.",
    "STORE_FAILED": "The backup store cannot be reached, or keeps failing.",
    "STORE_DIFFERS": "A name or path leads to another store than on the peer, or than before.",
    "BACKUP_KEY_FILE": "The key file cannot be read or written, or holds no key.",
    "BACKUP_WRONG_KEY": "The key is missing, or is not the store's.",
    "DATA_DAMAGED": "A backup has met a damaged block of the volume, and no replica supplies it.",
    "BACKUP_DAMAGED": "An object of the backup store is missing, changed or unreadable.",
    "BACKUP_INTERRUPTED": "A process that the daemon ran for a backup ended without a result.",
    "BACKUP_FOREIGN": "A schedule finds that a standby of its volume has been activated.",
    "LINES_COMPETE": "Two lines of one volume have backups that the other lacks.",
    "STANDBY_OTHER_LINE": "The newest backup of a standby's source is of another line.",
    "STANDBY_AHEAD": "The store has lost the backup that a standby holds, and has no later one.",
    "RESTORE_INTERRUPTED": "A restore onto a volume has not ended, and its writes are undone.",
    "RESTORE_TOO_LARGE": "The backup is larger than the volume.",
    "IS_STANDBY": "The volume is a standby, which only takes the backups that it follows.",
    "NOT_STANDBY": "The command needs a standby, and the volume is an ordinary one.",
    "RESTORE_FILE": "The file for a restore exists already, or cannot be written.",
    "NO_SUCH_VERSION": "This node keeps no such undo version of the volume.",
    "UNDO_PARTIAL": "The undo version is no longer whole.",
    "UNDO_FILE": "An undo command cannot read or write a file, or listen on a socket.",
    "MOUNT_DIRECTORY": "The directory cannot be used as a mount point.",
    "VOLUME_HELD": "Another node has the volume attached.",
    "FENCE_OUTDATED": "A fence names another volume id or hold number than the primary has.",
    "HOLD_LOST": "A device on a node without a replica may no longer use its volume.",
    "MOUNT_CLIENTS": "Other NBD clients use the volume that is to be mounted.",
    "ALREADY_MOUNTED": "The volume is mounted on this node.",
    "NOT_MOUNTED": "No attached volume is mounted on the directory.",
    "MOUNT_BUSY": "The filesystem is in use and cannot be unmounted.",
    "MOUNT_FAILED": "The filesystem could not be mounted.",
    "UNFORMATTED": "The volume holds no filesystem.",
    "HOLDS_DATA": "The volume holds data, so no filesystem is created on it.",
    "MKFS_FAILED": "The filesystem could not be created.",
    "FSCK_FAILED": "The filesystem has damage that cannot be repaired automatically.",
    "TOOL_MISSING": "A required program is not installed.",
    "NO_SERVICES": "The volume has no `start` list on this node.",
    "SERVICE_FAILED": "A service of the volume did not start, keep running or stop.",
    "SERVICE_UNAVAILABLE": "A service lacks its directory, unit, program or interface on a node.",
    "PEER_UNFIT": "The disk of the node that is to become primary is stuck, full or failing.",
    "SWITCH_FAILED": "A switch began and did not complete. The text says which node is primary.",
    "SHUTTING_DOWN": "The daemon is stopping.",
    "EVENTS_FOLLOWERS": "The limit on clients that follow the events is reached.",
    "ALREADY": "The volume is already in the requested state.",
}


class ReplError(Exception):
    """Any failure that has no exit status of its own.

    Every error has the three lines that an operator sees, a code and an exit status.
    """

    exit_status: ClassVar[int] = 1
    default_code: ClassVar[str] = "UNEXPECTED"

    def __init__(
        self, what: str, why: str = "", next_step: str = "", *, code: str | None = None
    ) -> None:
        super().__init__(what)
        self.what = what
        self.why = why
        self.next_step = next_step
        self.code = code or self.default_code
        assert self.code in CODES, f"unregistered error code {self.code}"

    def lines(self) -> str:
        """Format the error: the message with its code, then the `Why` and `Next` lines if set."""
        text = f"{self.what}  [{self.code}]"
        if self.why:
            text += f"\nWhy   {self.why}"
        if self.next_step:
            text += f"\nNext  {self.next_step}"
        return text

    def to_json(self) -> dict[str, Any]:
        """Return the error as a JSON object. `from_json` is the inverse."""
        return {
            "code": self.code,
            "exit_status": self.exit_status,
            "what": self.what,
            "why": self.why,
            "next": self.next_step,
        }


class UsageError(ReplError):
    """The arguments are invalid."""

    exit_status = 2
    default_code = "USAGE"


class DaemonUnreachable(ReplError):
    """The daemon cannot be reached."""

    exit_status = 3
    default_code = "DAEMON_UNREACHABLE"


class NoSuchThing(ReplError):
    """There is no such volume or peer."""

    exit_status = 4
    default_code = "NO_SUCH_VOLUME"


class Refused(ReplError):
    """The command was refused, because it is unsafe or impossible now."""

    exit_status = 5
    default_code = "PROMOTE_NO_EVIDENCE"


class TimedOut(ReplError):
    """The time ran out."""

    exit_status = 6
    default_code = "TIMED_OUT"


class NotConfirmed(ReplError):
    """A confirmation was not given."""

    exit_status = 7
    default_code = "NOT_CONFIRMED"


class ConfigInvalid(ReplError):
    """The configuration is invalid."""

    exit_status = 8
    default_code = "CONFIG_INVALID"


class ConfigMistake(ConfigInvalid):
    """The files have a mistake that `replctl config check` shows."""

    def __init__(self, what: str, why: str, file: object) -> None:
        super().__init__(what, why, f"correct it, then:  replctl config check {file}")


class PermissionRefused(ReplError):
    """A permission is missing."""

    exit_status = 9
    default_code = "PERMISSION"


BY_EXIT_STATUS: dict[int, type[ReplError]] = {
    ReplError.exit_status: ReplError,
    **{family.exit_status: family for family in ReplError.__subclasses__()},
}


def from_json(fields: dict[str, Any]) -> ReplError:
    """Rebuild the error that `to_json` described; an unknown code becomes UNEXPECTED."""
    family = BY_EXIT_STATUS.get(int(fields.get("exit_status", 1)), ReplError)
    code = str(fields.get("code", "UNEXPECTED"))
    return family(
        str(fields.get("what", "unknown failure")),
        str(fields.get("why", "")),
        str(fields.get("next", "")),
        code=code if code in CODES else "UNEXPECTED",
    )
