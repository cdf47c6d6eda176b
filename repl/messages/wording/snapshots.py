"""`replctl snapshot`."""

from repl.messages.settings import change_setting
from repl.messages.steps import Step
from repl.messages.wording import (
    AGAIN,
    NOTHING,
    RUN_ON_PRIMARY,
    STATUS,
    UPGRADE_PEER,
    WAIT_IN_SYNC,
    Code,
    StepsOf,
    Template,
)

_LIST = "replctl snapshot list {volume}"
_MAKE_ROOM = "delete snapshots, free space in snapshot_dir, or raise snapshot_size:  " + _LIST
_LOOK_AT_DISK = Step("look at the disk of snapshot_dir", "df -h; dmesg | tail")
_ROOM_REMEDY = "Delete snapshots, free space in `snapshot_dir`, or raise `snapshot_size`."
_FETCHED = "The node fetches what its peer still has."

TEMPLATES: dict[str, Template | str] = {
    # Refusals.
    "bad-snapshot-name": "a name has 1 to 64 letters, digits or any of . _ : + -, and begins with "
    "a letter or a digit → choose another name",
    "snapshot-exists": Template(
        "{volume} has a snapshot named {name}",
        "choose another name",
        Step("or delete it", "replctl snapshot delete {volume} {name}", loses="that snapshot"),
    ),
    "no-such-snapshot": "{volume} has no snapshot named {name!r} → " + _LIST,
    "too-many-snapshots": "{volume} has {count} snapshots, which is the limit → delete some:  "
    + _LIST,
    "keeps-no-snapshots": Template(
        "{peer} runs a version of repld without snapshots", *UPGRADE_PEER
    ),
    "snapshots-off": Template(
        "snapshot_size is 0 on {node}", *change_setting("{volume}", "snapshot_size", None)
    ),
    "area-loading": Template("{node} is still opening them", AGAIN, _LOOK_AT_DISK),
    "area-stuck": Template("the disk of snapshot_dir on {node} does not answer", _LOOK_AT_DISK),
    "deletion-not-stored": Template(
        "{node} could not store the deletion, so {peer} may keep the snapshot",
        Step("run the command on {peer}", node="{peer}"),
    ),
    "snapshot-on-primary": Template(
        "{peer} is primary", Step("run the command on {peer}", node="{peer}")
    ),
    "snapshot-not-current": Template(
        "{node} is not primary, and cannot tell that its replica is current",
        RUN_ON_PRIMARY,
        Step("or", WAIT_IN_SYNC),
    ),
    "snapshot-open": "NBD clients on {nodes: and } have {name} open "
    "→ unmount it there, or end those clients",
    "snapshot-not-there": "{lacking} does not hold {name} yet "
    "→ wait until both nodes have it:  " + _LIST,
    "member-lacks-target": Template(
        "{lacking} does not hold {name}",
        Step("wait until it has fetched it", _LIST),
        Step(
            "if it has no space for it, roll back on its peer while {volume} is stopped on "
            "{lacking}",
            where="its peer",
        ),
    ),
    "other-rollback": "a rollback or a restore of {volume} is running, so nothing was begun → "
    + STATUS,
    "not-taken": "it was not taken, because {cause} → " + STATUS,
    "snapshot-too-slow": "the writes in flight, the peer or another volume took too long → "
    + AGAIN,
    "role-has-changed": "the role or the replica of {node} has changed meanwhile → " + STATUS,
    "snapshot-not-stored": Template(
        "{node} cannot store it: {error}",
        "see that snapshot_dir exists and has free space",
        Step("or delete snapshots, free space in snapshot_dir, or raise snapshot_size", _LIST),
    ),
    "snapshot-not-sent": "{peer} cannot read it",
    "copies-differ": "it differs from the copy on {peer}, and neither node could verify its data "
    "after a crash or a failure. Read both copies, save the right one, and delete the snapshot",
    "snapshot-suspect": Template(
        "the copy of {name} on {holder} is suspect, because it shares its blocks "
        "with a replica that has failed or was overwritten",
        Step("wait until it is verified against another node's copy", _LIST),
        Step(
            "if there is none, copy your files from it",
            "replctl snapshot mount {volume}@{name} DIR",
            node="{holder}",
        ),
    ),
    "target-suspect": "the copy on {node} is suspect, because its replica has failed",
    "cut-missed": "it is not in sync",
    "rollback-on-primary": Template(
        "{node} is not primary", RUN_ON_PRIMARY, Step("or first", "replctl promote {volume}")
    ),
    "rolling-back": "{volume} is being rolled back → see how far it is, or why it is stuck:  "
    + STATUS,
    "snapshot-of-backup": "{name} belongs to a backup, and would not outlast a restart → restore "
    "that backup, or choose another snapshot:  " + _LIST,
    "not-rolling-back": "{volume} is not being rolled back → " + STATUS,
    "no-room-for-rollback": Template(
        "{lacking} needs {needed_bytes:size} to keep the present data for an undo, and has only "
        "{room_bytes:size} free",
        Step(
            "delete snapshots, free space in snapshot_dir, or raise snapshot_size",
            _LIST,
            node="{lacking}",
        ),
    ),
    "target-unreadable": "{node} cannot read the snapshot: {error} → " + _LIST,
    "rollback-interrupted": "{node} has ceased to be primary. The next primary finishes the "
    "rollback before it serves a client → " + STATUS,
    "is-standby": "{volume} is a standby, which only takes the backups that it follows → to make "
    "it an ordinary volume:  replctl backup activate {volume}",
    "standby-is-mixture": Template(
        "an update of {volume} was interrupted and cannot be undone, so it holds parts of two "
        "backups",
        Step("make it whole from its store", "replctl backup update {volume}"),
        Step(
            "only if the store is lost for good, see --abandon", "replctl snapshot rollback --help"
        ),
    ),
    "not-standby": "{volume} is not a standby → " + STATUS,
    "keeps-no-standbys": Template("{peer} runs a version of repld without standbys", *UPGRADE_PEER),
    "restore-interrupted": "it was interrupted, because {cause}. Unless it had ended, {volume} "
    "gets its former data back → " + STATUS,
    "restore-writer-left": "the command was ended",
    "restore-activated": "an operator activates the standby",
    "restore-unknown": "the daemon has aborted it",
    "checking-snapshots": "the snapshots are being checked",
    # Why a node makes no seed for a clone.
    "seed-not-held": "{node} does not hold the snapshot",
    "seed-suspect": "the replica of {volume} on {node} has failed, and its snapshots are suspect",
    "seed-unverified": "the copy of the snapshot on {node} is unverified",
    "seed-damaged": "the copy of the snapshot on {node} is damaged",
    "seed-differs": "{volume} has damaged blocks, or its replicas differ",
    # Results.
    "restore-begun": "The data from before the restore is kept as snapshot {undo}.",
    "snapshot-on-one-node": "{lacking} does not hold {name}, and fetches it when it can: {why}",
    "rolled-back": "The data from before the rollback is kept as snapshot {undo}.",
    "deleted-later": "{peer} deletes it when it is connected again. Until then it may still serve "
    "it under that name, so give your next snapshot another name.",
    "promoted-to-image": "{evidence}. The replica goes back to its last whole image, from before "
    "its resync, and is then served",
    "image-before-resync": "the replica as it was before its resync",
    # Why snapshots are given up.
    "snapshots-at-limit": "the snapshots have reached their limit of {limit_bytes:size} → "
    + _MAKE_ROOM,
    "area-filesystem-full": "the filesystem of snapshot_dir is full, apart from its reserve → "
    + _MAKE_ROOM,
    "snapshot-broken": Template("{damage}", _LOOK_AT_DISK),
    "area-hangs": "writes have waited {waited_s:.0f} s for the disk of snapshot_dir",
    "backing-untrusted": "they share their blocks with a replica that is no longer trusted",
    # Events.
    "SNAPSHOT_TAKEN": "snapshot {name} of {volume} is taken",
    "SNAPSHOT_DELETED": "snapshot {name} of {volume} is deleted",
    "SNAPSHOT_FETCHED": "{node} has fetched snapshot {name} from {peer}",
    "SNAPSHOT_RENAMED": "snapshot {before} is now called {name}, because {peer} has a newer one of "
    "that name",
    "SNAPSHOT_MISSED": "{node} does not hold snapshot {name}, and tries again later: {error}",
    "SNAPSHOT_DAMAGED": "snapshot {name} is damaged on {node}: {error}",
    "SNAPSHOT_SPACE_LOW": "the snapshots take {used_bytes:size} of {limit_bytes:size} on {node}. "
    "At the limit, the oldest is deleted → " + _MAKE_ROOM,
    "SNAPSHOT_GIVEN_UP": Template("{node} had to delete snapshot {name}: {why}", StepsOf("why")),
    "SNAPSHOT_GONE": "snapshot {name} is lost: only the replica that was replaced had it → take a "
    "new one:  replctl snapshot create {volume} NAME",
    "SNAPSHOTS_LOST": Template(
        "{node} had to delete all snapshots of {volume}: {why}", _LOOK_AT_DISK
    ),
    "SNAPSHOTS_SUSPECT": "{node} keeps its snapshots of {volume}, but they are suspect until they "
    "are verified against another node's → " + _LIST,
    "RESYNC_IMAGE_LOST": "{node} has no whole image until its resync ends: {why}",
    "ROLLBACK_STARTED": "{volume} is being rolled back to {name}. Its present data is kept as "
    "{undo}",
    "RESTORE_STARTED": "a backup is being written onto {volume}. Its former data is kept as {undo}",
    "RESTORE_FINISHED": "{volume} equals its snapshot {name}",
    "RESTORE_INTERRUPTED": "the restore onto {volume} is undone, because {why}",
    "STANDBY_ACTIVATED": "{volume} is an ordinary volume now, and follows no backups",
    "ROLLBACK_FINISHED": "{volume} is rolled back to {name}",
    "ROLLBACK_ABANDONED": "an operator has abandoned the rollback of {volume}, which now holds "
    "parts of two states",
    "ROLLBACK_UNFINISHED": Template(
        "the rollback of {volume} cannot finish, so no client is served: {why}",
        "if a peer holds the snapshot, wait until {node} has fetched it",
        Step("if that does not happen, let the peer try", "replctl switch {volume}"),
        Step("otherwise roll back to another one", _LIST),
        Step("if none is left, see --abandon", "replctl snapshot rollback --help"),
    ),
}


CODES = {
    "SNAPSHOT_NAME": Code(
        error="A snapshot's name is empty, is too long, or has a character it may not have.",
        remedy=TEMPLATES["bad-snapshot-name"],
    ),
    "SNAPSHOT_EXISTS": Code(
        error="The volume has a snapshot of that name already.",
        remedy="Choose another name, or run `replctl snapshot delete VOL NAME` first.",
    ),
    "NO_SUCH_SNAPSHOT": Code(
        error="The volume has no snapshot of that name.",
        remedy="`replctl snapshot list VOL` shows the snapshots.",
    ),
    "SNAPSHOT_LIMIT": Code(
        error="The volume has as many snapshots as it may have.",
        remedy="Delete snapshots, or keep fewer in the schedule `snapshots`.",
    ),
    "SNAPSHOT_IN_USE": Code(
        error="The snapshot is mounted or attached, or an NBD client has it open.",
        remedy="Unmount the snapshot on the node that the message names, or end its NBD clients. "
        "That node may also serve another node's device: `replctl status` there shows it, and "
        "`replctl detach VOL@NAME` removes it.",
    ),
    "SNAPSHOT_NOT_HELD": Code(
        error="A node that needs the snapshot does not hold it.",
        remedy="Wait until `replctl snapshot list VOL` shows the node. If it cannot fetch the "
        "snapshot, its event `SNAPSHOT_MISSED` says why.",
    ),
    "SNAPSHOT_FAILED": Code(
        error="A snapshot could not be taken, read or deleted.",
        remedy="The volume's data has not changed. Remove the cause that the message names, and "
        "repeat the command.",
    ),
    "SNAPSHOT_MISSED": Code(
        event=("warning", "This node could not store a snapshot that its peer has."),
        remedy="If the message names a lack of space or a disk error, remove that cause. "
        f"{_FETCHED}",
    ),
    "SNAPSHOT_RENAMED": Code(
        event=("warning", "The nodes had two snapshots of one name; the older is renamed."),
        remedy=NOTHING,
    ),
    "SNAPSHOT_DAMAGED": Code(
        event=("error", "A part of a snapshot cannot be read on this node."),
        remedy=f"Check the disks of `snapshot_dir` and of the backing. {_FETCHED}",
    ),
    "SNAPSHOT_SPACE_LOW": Code(
        event=("warning", "The snapshots take 80 % of the space that they may have."),
        remedy=_ROOM_REMEDY,
    ),
    "SNAPSHOT_GIVEN_UP": Code(
        event=(
            "error",
            "This node had to delete a snapshot, to free space or because it was damaged.",
        ),
        remedy=f"{_ROOM_REMEDY} After damage, look at that disk. {_FETCHED}",
    ),
    "SNAPSHOT_GONE": Code(
        event=("error", "The only copy of a snapshot was on a replica that was replaced."),
        remedy="Take a new snapshot. A backup may still have the old data.",
    ),
    "SNAPSHOTS_LOST": Code(
        event=(
            "error",
            "This node had to delete all snapshots of a volume, and its record of changes for "
            "incremental backups.",
        ),
        remedy=f"Repair the disk that the message names. {_FETCHED}",
    ),
    "SNAPSHOTS_SUSPECT": Code(
        event=(
            "warning",
            "The replica has failed or is being overwritten, and its snapshots share its blocks.",
        ),
        remedy="Bring the replicas in sync. The node then verifies each snapshot against its "
        "peer's copy. Until then, only `replctl snapshot mount` and NBD clients can read them.",
    ),
    "SNAPSHOT_PROGRAM_FAILED": Code(
        event=("warning", "The program `snapshot_after` has failed."),
        remedy="Check that the application has left the state that `snapshot_before` put it in.",
    ),
    "SNAPSHOT_NOT_FROZEN": Code(
        event=("warning", "A snapshot may lack a filesystem's unsynced writes."),
        remedy="The snapshot has every synced write. If you need the others too, remove the cause "
        "that the message names, and take another.",
    ),
    "SCHEDULE_FAILED": Code(
        event=("warning", "The schedule could not take or delete a snapshot."),
        remedy="Remove the cause that the message names. The schedule tries again by itself.",
    ),
    "NO_FILESYSTEM": Code(
        error="The snapshot, or its partition, holds no filesystem that can be mounted.",
        remedy="Choose another snapshot. For LUKS, LVM or raw data, copy the export `VOL@NAME` "
        "with an NBD client such as `nbdcopy`, and open the copy.",
    ),
    "MOUNT_PARTITION": Code(
        error="The snapshot has several filesystems, or lacks the named partition.",
        remedy="Give `--partition` one of the numbers that the message lists.",
    ),
    "ROLLBACK_CLIENTS": Code(
        error="A rollback or a restore needs the volume's services and clients stopped.",
        remedy="Run `replctl services stop VOL` or `replctl umount DIR`, and end the other NBD "
        "clients. Then repeat the command.",
    ),
    "ROLLBACK_STARTED": Code(
        event=("warning", "The volume is being rolled back to a snapshot."),
        remedy="To undo it, roll back to the snapshot that the message names.",
    ),
    "ROLLBACK_ABANDONED": Code(
        event=("warning", "An operator has ended a rollback before it was complete."),
        remedy="Check the filesystem, or restore a backup.",
    ),
    "ROLLBACK_UNFINISHED": Code(
        error="A rollback to a snapshot has started and has not finished.",
        event=("error", "A rollback cannot continue, and no client is served."),
        remedy="Wait, and see `replctl status VOL`. If this node cannot read the snapshot, switch "
        "to its peer or roll back to another snapshot. If none is left, `replctl snapshot "
        "rollback VOL --abandon` serves the volume with parts of both states, which may damage "
        "its files.",
    ),
    "SNAPSHOT_TAKEN": Code(event=("info", "A snapshot was taken.")),
    "SNAPSHOT_DELETED": Code(event=("info", "An operator or the schedule deleted a snapshot.")),
    "SNAPSHOT_FETCHED": Code(event=("info", "This node has copied a snapshot from its peer.")),
    "RESYNC_IMAGE_LOST": Code(
        event=(
            "info",
            "The target of a resync cannot keep a snapshot of "
            "its consistent data from before the resync.",
        )
    ),
    "ROLLBACK_FINISHED": Code(
        event=("info", "A rollback has ended, and clients are served again.")
    ),
    "RESTORE_STARTED": Code(event=("info", "A backup is being written onto the volume.")),
    "RESTORE_FINISHED": Code(event=("info", "The volume has the data of a backup.")),
    "STANDBY_ACTIVATED": Code(event=("info", "An operator has made a standby an ordinary volume.")),
}
