"""Every command of the daemon, declared once. See docs/development/adding-a-command.md.

The routes, the check of a body, the dispatch in both processes and the reference follow from these
classes. The reference shows each docstring. Verbs, arguments and the fields of results are a
public interface: they may be added, but never renamed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Final

from repl.api import cluster_commands as cluster_commands  # it declares more commands
from repl.api.declaration import DECLARED, Command, Names, Process
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step

JsonObject = dict[str, Any]

COMMANDS: Final = DECLARED
SUPERVISOR: Final = Process.SUPERVISOR
BOTH: Final = Process.SUPERVISOR | Process.WORKER

Flag = Annotated[bool, "true or false"]
Kept = Annotated[str, "the node whose replica is kept", Names.NODE]
Peer = Annotated[str | None, "the peer's name, or null for all", Names.PEER]
Rate = Annotated[int, "whole bytes per second, 0 for no limit"]


def caller_gone(verb: str) -> Refused:
    """Return the error for a command whose caller has disconnected or timed out."""
    return Refused(
        f"{verb} was not run.",
        "its client disconnected or timed out",
        Advice("replctl status", "then repeat the command if it is still needed"),
        code="CALLER_GONE",
    )


def no_replica_here(volume: str, nodes: Sequence[str]) -> Refused:
    """Return the error for a command that concerns this node's replica, on a node without one."""
    return Refused(
        f"This node has no replica of {volume}.",
        f"the command concerns the replica of the node where it runs, and {volume} is on "
        f"{' and '.join(nodes)}",
        Step(f"run it on {' or '.join(nodes)}", where=" or ".join(nodes)),
        code="NO_REPLICA_HERE",
    )


# Roles.


class Promote(
    Command,
    verb="promote",
    result="reason volume warnings",
    runs_in=BOTH,
    timeout_s=30,
    needs_caller=True,
    is_local=True,
):
    """Make this node primary."""

    peer_dead: Annotated[
        str | None, "the node that is confirmed to be down, or null", Names.MEMBER
    ] = None
    lose_data: Flag = False
    accept_half_copied: Flag = False


class Demote(
    Command,
    verb="demote",
    result="reason volume warnings",
    runs_in=BOTH,
    timeout_s=60,
    is_local=True,
):
    """Make this node secondary."""

    drop_clients: Flag = False
    #: A switch sets it, so that the peer promotes itself if this node has to withdraw.
    hand_over: bool = False


class Continue(Command, verb="continue", timeout_s=30, needs_caller=True, is_local=True):
    """Permit a frozen primary to continue without its peer."""


class FailoverShow(
    Command,
    verb="failover-show",
    route="GET /v1/volumes/NAME/failover",
    result="node volume",
    runs_in=SUPERVISOR,
):
    """Return the volume's status on `node`. With three replicas, that is the primary if possible.

    A follower's own blockers do not tell whether the other two nodes would fail over.
    """


class FailoverPause(Command, verb="failover-pause", timeout_s=15):
    """Pause automatic failover, on both nodes."""


class FailoverResume(Command, verb="failover-resume", timeout_s=15):
    """Resume automatic failover, on both nodes."""


# The volume and its services. Their time limits apply in addition to `timeout_s`.


class Start(
    Command,
    verb="start",
    result="volume",
    runs_in=SUPERVISOR,
    timeout_s=50,
    needs_caller=True,
    is_local=True,
):
    """Start the volume, and wait until it is open."""


class Stop(
    Command, verb="stop", result="volume warnings", runs_in=SUPERVISOR, timeout_s=60, is_local=True
):
    """Stop the services, demote, and close the backing."""

    drop_clients: Flag = False


class RestartRequest(Command):
    """The arguments that a restart and its steps share."""

    only_pending: Annotated[bool, "true to restart only the replicas whose settings wait"] = False
    drop_clients: Flag = False
    dry_run: Annotated[bool, "true to only check whether it could start"] = False


class Restart(
    RestartRequest,
    verb="restart",
    result="name done dry_run progress steps taken waiting restarted primary warnings",
    runs_in=SUPERVISOR,
    timeout_s=120,
    needs_caller=True,
):
    """Restart the replicas in turn. While `done` is false, the caller repeats the request.

    A request without `progress` changes nothing, and returns the planned `steps`. Each later one
    has `taken` a step, or is `waiting`, with `why`, `percent` and `is_stalled`. A step has `node`,
    `settings`, and the `action` `restart`, `switch` or `make-follower`.
    """

    progress: Annotated[str, "`progress` of the last result"] = ""


class RestartSight(Command, verb="restart-sight", route="", result="replica", runs_in=SUPERVISOR):
    """Tell whether this node's replica allows the next step of a restart."""


class RestartReplica(
    RestartRequest, verb="restart-replica", route="", result="", runs_in=SUPERVISOR, timeout_s=30
):
    """Begin to restart this node's replica, if the volume can do without it."""


class Switch(
    Command,
    verb="switch",
    result="primary former_primary switched unformatted warnings volume",
    runs_in=SUPERVISOR,
    timeout_s=120,
    needs_caller=True,
):
    """Move the volume and its services to another node that has a replica."""

    to: Annotated[
        str | None, "the new primary, or null for the node that is secondary", Names.NODE
    ] = None
    drop_clients: Flag = False


class MakeFollower(
    Command, verb="make-follower", route="", result="", runs_in=SUPERVISOR, timeout_s=120
):
    """Have the follower take a member's place. A primary first switches to its secondary.

    Nothing happens if the node is no member, so a repetition is harmless.
    """

    node: Annotated[str, "the member that is to become the follower", Names.NODE] = ""


class Exchange(Command, verb="exchange", route="", timeout_s=120):
    """On the primary: make the follower the secondary, and the secondary the follower."""

    #: The follower. If it is the secondary already, nothing happens.
    node: str


class ServicesCheck(
    Command, verb="services-check", route="", result="", runs_in=SUPERVISOR, timeout_s=60
):
    """Refuse if this node, the follower, could not take the volume and run its services."""


class ServicesForget(Command, verb="services-forget", route="", result="", runs_in=SUPERVISOR):
    """Forget the failures of the services on this node, the follower."""


class ServicesStart(Command, verb="services-start", result="volume warnings", runs_in=SUPERVISOR):
    """Start the services on the primary, after a failure or a stop."""


class ServicesStop(
    Command, verb="services-stop", result="changed volume", runs_in=SUPERVISOR, is_local=True
):
    """Stop the services on this node."""

    closing: Annotated[bool, "true if the daemon stops next"] = False


# The link to the peer.


class Connect(Command, verb="connect", result="volume", runs_in=BOTH, is_local=True):
    """Let the volume connect to its peer again."""

    peer: Peer = None


class Disconnect(Command, verb="disconnect", result="volume", runs_in=BOTH, is_local=True):
    """Disconnect the volume from its peer."""

    peer: Peer = None


class Notice(Command, verb="notice", route="", result="", timeout_s=5):
    """Send a text to the peer's supervisor. It arrives at most once."""

    peer: str
    text: str


# The replica.


class Status(Command, verb="status", route="", result=""):
    """Return the worker's part of the volume's status."""


class Adopt(
    Command,
    verb="adopt",
    result="volume warnings",
    runs_in=BOTH,
    timeout_s=60,
    needs_caller=True,
    is_local=True,
):
    """Declare this replica to be the volume's data, or discard it."""

    discard: Flag = False
    lose_data: Annotated[
        bool, "true to continue even if the only copy of some data may be lost"
    ] = False
    #: The catalogue sets it for a blank device, which has nothing to lose.
    is_blank: bool = False


class MetadataDump(
    Command,
    verb="metadata-dump",
    route="GET /v1/volumes/NAME/metadata",
    result="text metadata",
    runs_in=BOTH,
    is_local=True,
):
    """Describe the stored metadata."""


class SplitBrainShow(
    Command,
    verb="splitbrain",
    route="GET /v1/volumes/NAME/splitbrain",
    result="volume node peer size_bytes split_brain unresolved why next next_steps",
):
    """Tell whether there is a split-brain. If there is, further fields describe both sides."""


class SplitBrainResolve(Command, verb="splitbrain-resolve", timeout_s=30, needs_caller=True):
    """Keep one replica of a split-brain, and roll back the other."""

    keep: Kept = ""


_VERSIONS: Final = "volume node backing bytes_max rooms versions"


class UndoList(Command, verb="undo", route="GET /v1/volumes/NAME/undo", result=_VERSIONS):
    """List the undo versions, and the free space for more."""


class UndoDelete(Command, verb="undo-delete", result=_VERSIONS, timeout_s=30, is_local=True):
    """Delete an undo version."""

    number: Annotated[int, "the version's number"] = 0


class Grow(
    Command, verb="grow", result="done size_bytes reason volume", runs_in=BOTH, timeout_s=20
):
    """Grow the volume. While `done` is false, the grow runs and the caller repeats the request."""

    size_bytes: Annotated[int, "the new size in bytes"] = 0
    overwrite: Annotated[str, "the nodes whose new space may be zeroed, joined by commas"] = ""
    strict: Annotated[bool, "true to refuse if a peer cannot check its new space"] = False


class GrowStop(Command, verb="grow-stop"):
    """Stop a grow that is still checking the new space."""


# The holder.


class Acquire(
    Command,
    verb="acquire",
    result="number ticket volume",
    runs_in=BOTH,
    timeout_s=40,
    needs_caller=True,
):
    """Let a node's device use the volume. A node that holds it already keeps its number."""

    node: Annotated[str, "the node that is to hold the volume"] = ""
    force: Annotated[bool, "true to take it from another holder, and to close all clients"] = False
    stale: Annotated[int, "a number that the node holds and replaces by a new one, or 0"] = 0
    beside: Annotated[str, "for a migration: the only other holder, which keeps its hold"] = ""


class Release(
    Command, verb="release", result="volume", runs_in=BOTH, timeout_s=40, needs_caller=True
):
    """End a node's hold, if it has one. No write of its device lands afterwards."""

    node: Annotated[str, "the node that is to hold the volume no longer"] = ""
    number: Annotated[int, "the number of the hold to end, or 0 for any"] = 0
    volume_id: Annotated[str, "if given, only a volume with this `volume_id` is changed"] = ""


class Fence(Command, verb="fence", result="volume", runs_in=BOTH, timeout_s=40, needs_caller=True):
    """Give a node's hold to `fenced:NODE`, or confirm that the node has none."""

    volume_id: Annotated[str, "the `volume_id` in the volume's status"] = ""
    node: Annotated[str, "the node to shut out"] = ""
    number: Annotated[int, "the number of its hold, or 0 if it has none"] = 0


class Mark(Command, verb="mark", route="", result="volume", timeout_s=40, needs_caller=True):
    """On the primary: store a new `overwrite_id` on every member. The data and the holds stay."""


class GroupMark(
    Command, verb="group-mark", route="", result="", runs_in=SUPERVISOR, timeout_s=Mark.timeout_s
):
    """Have the worker run `mark`, for the primary of the volume whose services mount this one."""


class HolderSync(Command, verb="holder-sync", route="", result="state why", runs_in=SUPERVISOR):
    """Sync this node's device, because its hold is about to end. The primary repeats it."""

    volume: Annotated[str, "the volume's name"] = ""
    number: Annotated[int, "the number of the hold, or 0 for a device on the replica"] = 0
    is_frozen: Annotated[bool, "true while the volume takes no writes"] = False


class FailedDevices(
    Command,
    verb="failed-devices",
    route="POST /v1/failed-devices",
    result="failed targets open",
    runs_in=SUPERVISOR,
    timeout_s=3,
):
    """Tell why a node's devices have failed for good, and which pods' paths have lost theirs.

    `open` has, by volume, a failed device that is still open.
    """

    node: Annotated[str, "the node to ask, or empty for this one"] = ""


class DepartingGuests(
    Command,
    verb="departing-guests",
    route="POST /v1/departing-guests",
    result="guests tokens",
    runs_in=SUPERVISOR,
    timeout_s=3,
):
    """List by UUID the libvirt guests whose migration from a node awaits its destination.

    `tokens` has, by volume, the token of the guest that uses the node's device.
    """

    node: Annotated[str, "the node to ask, or empty for this one"] = ""


class Route(
    Command,
    verb="route",
    route="POST /v1/route",
    result="node tls replicas volume_id",
    runs_in=SUPERVISOR,
):
    """Tell a holder where the volume's replicas are, how to reach them, and the catalogue's id."""

    volume: Annotated[str, "the volume's name"] = ""


class Admit(Command, verb="admit", route="", result="size_bytes ticket", timeout_s=3):
    """Check a device's ticket, and return an up-to-date one."""

    node: str
    ticket: str


# Snapshots.

SnapshotName = Annotated[str, "the snapshot's name"]


class SnapshotCreate(
    Command,
    verb="snapshot-create",
    result="name id volumes frozen doubt reason",
    runs_in=SUPERVISOR,
    timeout_s=360,
):
    """Take a snapshot on both nodes. If the peer is primary, it does the work.

    `id` is empty for several volumes. If a node of release 0.5 takes part, it may be missing.
    `frozen` is true if each volume has a filesystem that is known to have been frozen at the cut.
    `doubt` is the part of `reason` that tells why a freeze may have failed.
    """

    name: SnapshotName = ""
    together: Annotated[str, "further volumes to take at the same instant, joined by commas"] = ""
    for_backup: Annotated[bool, "true if a restart may drop it, which makes it cheaper"] = False

    peer_keys: ClassVar[Mapping[str, str]] = {"for_backup": "backup"}


class SnapshotList(
    Command,
    verb="snapshots",
    route="GET /v1/volumes/NAME/snapshots",
    result="volume node summary snapshots bookmarks deleted unwritten_since read_on "
    "replaceable_bytes",
    timeout_s=30,
):
    """List the snapshots, oldest first, each a [SnapshotEntry](#snapshotentry).

    `bookmarks` has the snapshot's id for each name that `qemu:dirty-bitmap:` takes on this node.
    `deleted` has the ids of those that were lately deleted on purpose. `read_on` has the nodes
    on which a client reads one. `unwritten_since` is the last restore's bookmark if the volume has
    surely not changed since, and empty otherwise. `replaceable_bytes` is how much more data this
    node and each replica in sync with it have the space to save.
    """


class SnapshotDelete(Command, verb="snapshot-delete", timeout_s=20, runs_in=BOTH):
    """Delete a snapshot on both nodes."""

    name: SnapshotName = ""


class DetachSnapshots(
    Command,
    verb="detach-snapshots",
    route="POST /v1/detach-snapshots",
    result="detached",
    runs_in=SUPERVISOR,
    timeout_s=60,
):
    """Remove a node's devices of a volume's snapshots, except those that are mounted or open."""

    volume: Annotated[str, "the volume's name"] = ""
    name: Annotated[str, "the snapshot's name, or empty for all"] = ""
    node: Annotated[str, "the node with the devices, or empty for this one"] = ""


#: How the ticket of a rollback begins. No snapshot's name has a space.
ROLLBACK_TICKET: Final = "rollback "


class SnapshotRollback(
    Command,
    verb="snapshot-rollback",
    result="done undo reason rollback ticket",
    runs_in=BOTH,
    timeout_s=20,
):
    """Roll back to a snapshot. While `done` is false, the caller sends `ticket` as `name`.

    Such a request only waits. Release 0.5 returns no ticket, and needs the first request repeated.
    That still works. It is refused once if it comes more than 10 s after the end, but begins
    another rollback if the primary has changed or restarted.
    A dry run fails with `ROLLBACK_CLIENTS` only if it has found no other obstacle.
    """

    # The ticket is no argument of its own, which release 0.5 would drop or refuse as it passes the
    # request on. As a name, it cannot begin a rollback on any release.
    name: Annotated[str, "the snapshot's name, or the `ticket` of the last result"] = ""
    abandon: Annotated[bool, "true to end a rollback that cannot finish"] = False
    dry_run: cluster_commands.DryRun = False

    @property
    def only_waits(self) -> bool:
        return self.name.startswith(ROLLBACK_TICKET) and not self.dry_run


class SnapshotHold(Command, verb="snapshot-hold", route="", result="reason", timeout_s=55):
    """Hold the volume's requests for a snapshot, which `SnapshotRelease` then cuts."""

    name: str
    kind: str
    dry_run: bool = False


class SnapshotRelease(Command, verb="snapshot-release", route="", result="id reason", timeout_s=55):
    """Cut the snapshot for which requests are held, or cancel it."""

    name: str
    cancels: bool = False


class SnapshotPart(
    Command, verb="snapshot-part", route="", result="stage taken", runs_in=SUPERVISOR, timeout_s=2
):
    """Take this node's part of a snapshot on several nodes. The coordinator repeats the request."""

    cut: Annotated[str, "a random name that tells this attempt from others"] = ""
    name: SnapshotName = ""
    volumes: Annotated[str, "in the first request: this node's volumes, joined by commas"] = ""
    for_backup: Flag = False
    stage: Annotated[int, "the stage up to which the part may go on"] = 0
    cancels: Annotated[bool, "true to give the part up"] = False


class HolderFreeze(
    Command, verb="holder-freeze", route="", result="done", runs_in=SUPERVISOR, timeout_s=2
):
    """Freeze the filesystems on this node's device for a few seconds. The primary repeats it."""

    volume: Annotated[str, "the volume's name"] = ""
    cut: Annotated[str, "a random name that tells this freeze from others"] = ""
    number: Annotated[int, "the number of the hold"] = 0
    again: Annotated[bool, "true for a repeat, which begins no freeze"] = False


class HolderThaw(
    Command, verb="holder-thaw", route="", result="has_filesystem doubts", runs_in=SUPERVISOR
):
    """End a `HolderFreeze`, and tell whether it has lasted."""

    volume: Annotated[str, "the volume's name"] = ""
    cut: Annotated[str, "the name of the freeze"] = ""


class SnapshotExport(
    Command,
    verb="snapshot-export",
    route="",
    result="id size_bytes older doubted suspect kind",
    timeout_s=15,
):
    """Describe a snapshot that this node can serve."""

    name: str


class SnapshotSeed(Command, verb="snapshot-seed", route="", result="done percent"):
    """Build the seed of a clone's replica. While `done` is false, the caller repeats it."""

    snapshot_id: str = ""
    backing: str
    size_bytes: int = 0
    may_share: bool = False
    cancels: bool = False


# Backups.


class StoreList(
    Command, verb="stores", route="GET /v1/stores", result="stores", runs_in=SUPERVISOR
):
    """List the configured stores, each with `name`, `url`, `key_file` and `credentials_file`."""


RunName = Annotated[str, "a random name that tells this backup from others"]
Location = Annotated[str, "the store's absolute path or S3 address"]


class BackupOnPeer(Command, verb="backup-on-peer", result="running backup", runs_in=SUPERVISOR):
    """Have the peer make a backup. While `backup` is null, the caller repeats the request."""

    run: RunName = ""
    name: Annotated[str, "the store's name, which the peer prefers to the paths"] = ""
    location: Location = ""
    key_file: Annotated[str, "the path of the key file on the peer"] = ""
    credentials_file: Annotated[str, "the path of the credentials on the peer"] = ""
    store_id: Annotated[str, "the id that the store must have"] = ""
    full: Flag = False
    rate_bytes_per_s: Rate = 0
    cancels: Annotated[bool, "true to end the backup"] = False
    here: Annotated[bool, "true if the node that has the request makes it, not its peer"] = False


class BackupAskPrimary(
    Command, verb="backup-ask-primary", result="reply", runs_in=SUPERVISOR, timeout_s=45
):
    """Pass a request to the primary, for a backup of that node's replica or for its status."""

    request: Annotated[
        str, "`status`, `snapshots`, `snapshot-delete`, `backup-table` or `verify-show`"
    ] = "status"
    name: SnapshotName = ""


class BackupProgress(Command, verb="backup-progress", result="", runs_in=SUPERVISOR, is_local=True):
    """Tell the progress of a backup on this node, for the status."""

    run: RunName = ""
    done_bytes: Annotated[int, "the bytes that are read"] = 0
    total_bytes: Annotated[int, "the bytes to read"] = 0
    has_ended: Flag = False


class BackupFound(Command, verb="backup-found", result="", runs_in=SUPERVISOR, is_local=True):
    """Tell the volume's newest backup in a store, for the status."""

    location: Location = ""
    id: Annotated[str, "the backup's id, or empty for none"] = ""
    made_at_s: Annotated[int, "when its snapshot was taken"] = 0
    age_s: Annotated[int, "its age in whole seconds"] = 0
    is_new: Annotated[bool, "true if the caller has just published it"] = False
    store_id: Annotated[str, "the store's id"] = ""
    line: Annotated[str, "the backup's fork"] = ""
    healed_chunks: Annotated[int, "the damaged chunks that a new backup has stored again"] = 0
    missed_chunks: Annotated[int, "the changes that it found outside the change map"] = 0


class BackupChecked(Command, verb="backup-checked", result="", runs_in=SUPERVISOR, is_local=True):
    """Tell what the schedule's checks have found, for the status."""

    location: Location = ""
    checked_age_s: Annotated[int | None, "as in the status"] = None
    proven_age_s: Annotated[int | None, "as in the status"] = None
    damaged: Annotated[str, "the ids of the damaged backups, joined by commas"] = ""
    notice: Annotated[str, "as in the status"] = ""
    is_waiting: Annotated[bool, "true if another volume's schedule is still surveying"] = False


class BackupExpiring(Command, verb="backup-expiring", result="", runs_in=SUPERVISOR, is_local=True):
    """Tell which backups only an earlier `keep` still keeps, for the status."""

    location: Location = ""
    groups: Annotated[str, "`expiring` of the status, as JSON text"] = "[]"


class BackupForecast(
    Command,
    verb="backup-forecast",
    route="",
    result="expiring",
    runs_in=SUPERVISOR,
    is_local=True,
    timeout_s=20,
):
    """Return the backups that a schedule with this store and rule would delete sooner."""

    store: Annotated[str, "the store's name"] = ""
    keep: Annotated[str, "the counts of `keep`, as JSON text"] = "{}"
    every_s: Annotated[int, "the period, or 0 for the present one"] = 0


class BackupList(
    Command, verb="backup-list", route="", result="stores", runs_in=SUPERVISOR, timeout_s=20
):
    """List the volume's newest backups in each configured store, for the web page.

    A store has its `name`, and either `error` or the result of the job `ListBackups`.
    """


class BackupDue(Command, verb="backup-due", result="", runs_in=SUPERVISOR):
    """Have the schedule look into its store now."""


class SettingsShow(
    Command,
    verb="settings",
    route="GET /v1/volumes/NAME/settings",
    result="volume node source file settings",
    runs_in=SUPERVISOR,
):
    """Show the settings, without secrets. The result is a [SettingsResult](#settingsresult)."""


class BackupTable(
    Command,
    verb="backup-table",
    result="settings pvc owner accepted_fork",
    runs_in=SUPERVISOR,
    is_local=True,
):
    """Return the keys of the volume's table without its placement, its claim, and its label.

    If its service uses several volumes, `accepted_fork` is the fork on which that may start.
    """


# Restoring a backup.

Ticket = Annotated[int, "from `restore-begin`"]


class RestoreBegin(
    Command,
    verb="restore-begin",
    result="ticket export undo",
    runs_in=BOTH,
    timeout_s=60,
    needs_caller=True,
    is_local=True,
):
    """Keep clients out, and take the snapshot `undo`. The caller then connects to `export`."""

    standby: Annotated[str, "for a standby: its status object `standby`, as JSON"] = ""
    keeps_undo: Annotated[bool, "true if a standby's later updates must not delete `undo`"] = False
    dry_run: cluster_commands.DryRun = False


class RestoreWrite(Command, verb="restore-write", result="reason", timeout_s=120, is_local=True):
    """Let the restore write. Its writes are undone if it disconnects before `restore-finish`."""

    ticket: Ticket = 0
    replaced_bytes: Annotated[int, "how much of the present data it will replace"] = 0


class RestoreFinish(Command, verb="restore-finish", result="reason", timeout_s=600, is_local=True):
    """End a restore whose writes are all acknowledged."""

    ticket: Ticket = 0
    backup: Annotated[str, "the id of the backup that the volume now equals"] = ""
    standby: Annotated[str, "to make it a standby: the object `standby`, as JSON"] = ""


class Activate(Command, verb="activate", timeout_s=120, needs_caller=True, is_local=True):
    """Make a standby an ordinary volume, with the backup that it holds."""


class ActivationMarked(Command, verb="activation-marked", timeout_s=30, is_local=True):
    """Record that the store knows of an activation, or that the daemon stops trying to tell it."""

    root_line: Annotated[str, "the fork that the activation has begun"] = ""


# Resyncs and verifies.


class ResyncPause(Command, verb="resync-pause", runs_in=BOTH, is_local=True):
    """Pause the resyncs."""


class ResyncResume(Command, verb="resync-resume", runs_in=BOTH, is_local=True):
    """Resume the resyncs."""


class ResyncLimit(Command, verb="resync-limit", runs_in=BOTH, is_local=True):
    """Limit the rate of the resyncs."""

    rate_bytes_per_s: Rate = 0


class ResyncFull(Command, verb="resync-full", timeout_s=30, needs_caller=True, is_local=True):
    """Compare this whole replica with the source's, and fetch the blocks that differ."""

    source: Kept = ""


class VerifyRun(Command):
    """The arguments that a verify and a repair share."""

    offset: Annotated[int, "the first byte"] = 0
    length: Annotated[int, "whole bytes, 0 for the rest of the volume"] = 0
    rate_bytes_per_s: Rate = 0
    duration_s: Annotated[int, "whole seconds after which it stops, 0 for no limit"] = 0
    alone: Annotated[bool, "true for a self-check, which is the default without a peer"] = False


class VerifyStart(VerifyRun, verb="verify-start", result="verify reason", timeout_s=15):
    """Begin or continue a verify."""

    resume: Flag = False
    older_than_s: Annotated[int, "whole seconds since the last verify, 0 for any"] = 0
    heal: Annotated[bool, "true to overwrite the blocks that fail their stored checksums"] = False
    without_digests: Annotated[bool, "true to allow a self-check without stored checksums"] = False


class VerifyRepair(
    VerifyRun, verb="verify-repair", result="verify reason", timeout_s=15, needs_caller=True
):
    """Begin to overwrite the blocks that differ with the source's."""

    source: Kept = ""
    dry_run: Annotated[bool, "true to only check whether it could start"] = False


class VerifyStop(Command, verb="verify-stop", result="verify reason"):
    """Stop the verify or repair that is running."""


class VerifyShow(Command, verb="verify-show", route="GET /v1/volumes/NAME/verify", result="verify"):
    """Show the latest verify and all its differences."""


class LostShow(
    Command, verb="lost", route="GET /v1/volumes/NAME/lost", result="blocks", timeout_s=30
):
    """List the first 1,024 lost blocks, with their digests and the newest snapshot of each."""


# The actions of the resource agent, `deploy/pacemaker/repl`.

_STATE: Final = "state why withdrawn"
Resource = Annotated[str, "the resource's name in Pacemaker"]
Node = Annotated[str | None, "this node's name in Pacemaker, or null"]


class PacemakerStart(
    Command,
    verb="pacemaker-start",
    result=_STATE,
    runs_in=SUPERVISOR,
    timeout_s=50,
    needs_caller=True,
    is_local=True,
):
    """Start the volume as a resource."""

    resource: Resource = ""
    node: Node = None


class PacemakerStop(
    Command, verb="pacemaker-stop", result=_STATE, runs_in=SUPERVISOR, timeout_s=60, is_local=True
):
    """Stop the resource, and drop its clients."""


class PacemakerMonitor(
    Command, verb="pacemaker-monitor", result=_STATE, runs_in=SUPERVISOR, timeout_s=1, is_local=True
):
    """Report the resource's state."""

    resource: Resource = ""
    node: Node = None
    probe: Annotated[bool, "true to wait for the promotion score"] = False


class PacemakerNotify(
    Command,
    verb="pacemaker-notify",
    result=_STATE,
    runs_in=SUPERVISOR,
    timeout_s=15,
    needs_caller=True,
    is_local=True,
):
    """Take note of the nodes on which the resource has stopped."""

    resource: Resource = ""
    stopped_on: Annotated[str, "the nodes of a post-stop notification"] = ""


# The whole node.


class Ping(Command, verb="ping", route="", result="problem", runs_in=SUPERVISOR, timeout_s=15):
    """Answer at once; or call another node, and tell in `problem` why that has failed."""

    node: Annotated[str, "the node to call, or empty for none"] = ""


class Activity(
    Command,
    verb="activity",
    route="GET /v1/activity",
    result="node volumes problems",
    runs_in=SUPERVISOR,
):
    """Read the counters of all volumes on all nodes: a [ClusterSample](#clustersample).

    `replctl top` shows the rates between two of these. A node that has not answered within 2 s is
    named in `problems`.
    """


class ActivityHere(Command, verb="activity-here", route="", result="volumes", runs_in=SUPERVISOR):
    """Read the counters of this node's replicas."""


class Reload(
    Command,
    verb="config reload",
    route="POST /v1/config/reload",
    result="file dry_run added removed reopened changes pending notes",
    runs_in=SUPERVISOR,
    timeout_s=120,
):
    """Reload the configuration. The result is its plan, a [ReloadResult](#reloadresult)."""

    dry_run: Annotated[bool, "true to return the plan without applying it"] = False
    create: Annotated[str, "an added volume that replaces any former one of its name"] = ""
    remove: Annotated[str, "a volume that may be removed although its peer is primary"] = ""
    delete_data: Annotated[str, "a removed volume whose backing file is deleted"] = ""
