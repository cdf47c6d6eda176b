"""The status model: one type for each object of the status JSON.

The daemon builds these objects, and the health verdict, `replctl`, the web page and the metrics
read them. `conform` makes one from the JSON of any release. Points in time are seconds since 1970.

The fields are a public interface: they may be added, but never renamed. Each one's description
goes into `docs/reference/control-api.md`. A `NotRequired` field is absent in some states, such as
while a volume is not open.

`conform` and the reference read the annotations at run time, so this module must not use
`from __future__ import annotations`.
"""

from typing import Annotated, NotRequired, TypedDict, TypeVar

from repl.messages.expiry import ExpiryStatus
from repl.system.typed_json import LENIENT, IfMissing

UNKNOWN = "unknown"
#: A text that is never empty, such as a name or a state. A missing one is read as `UNKNOWN`.
Word = Annotated[str, IfMissing(UNKNOWN)]


class StepStatus(TypedDict):
    """One step of the advice. A harmless way comes before a step that loses data."""

    words: Annotated[str, "When or why to take it. Without a command, what to do by hand."]
    command: Annotated[
        str, "The command line, or empty. Replace a word in capitals, such as `DIR`."
    ]
    node: Annotated[str, "The machine on which to do it; empty for this one, or see `where`."]
    where: Annotated[str, "Describes the machines if no one name does, such as `both nodes`."]
    loses: Annotated[str, "The data that it would lose; empty if it is harmless."]


_Steps = Annotated[list[StepStatus], "The steps of `next`. Releases before 0.6 leave them out."]


class ErrorStatus(TypedDict):
    """An error."""

    code: Annotated[Word, "The stable error code."]
    exit_status: Annotated[int, "The exit status of `replctl` for this error."]
    what: Annotated[Word, "What failed."]
    why: Annotated[str, "The cause."]
    next: Annotated[str, "What to run or do next."]
    next_steps: NotRequired[_Steps]


class HealthStatus(TypedDict):
    """The health verdict. `replctl status` applies the same rules."""

    level: Annotated[str, "`ok`, `degraded` or `critical`."]
    cause: NotRequired[
        Annotated[str, "The rule that gives the level, such as `peer-away`; `none` for `ok`."]
    ]
    sentence: Annotated[str, "The reason for the level."]


class FindingStatus(TypedDict):
    """One thing that is wrong."""

    level: Annotated[Word, "`degraded` or `critical`; `ok` for a note."]
    cause: Annotated[Word, "One of the [causes](findings.md)."]
    code: Annotated[str, "The code for `replctl explain`; may be empty."]
    sentence: Annotated[str, "What is wrong."]
    next: Annotated[str, "What to run or do next; may be empty."]
    next_steps: NotRequired[_Steps]


class GenerationStatus(TypedDict):
    """The replica's current generation."""

    counter: Annotated[int, "Its position in the lineage; 0 if there is none."]
    id: Annotated[str, "Its random id in hexadecimal; empty if there is none."]
    origin: NotRequired[Annotated[str, "The kind of change that created it."]]
    permit: NotRequired[Annotated[str, "What permitted that change."]]
    made_at_s: NotRequired[Annotated[float | None, "When it was created."]]


class LineStatus(TypedDict):
    """The [fork](../operations/backup.md#lines) that the volume's new backups belong to."""

    id: Annotated[str, "In hexadecimal; empty while the replica has no generation."]
    parent: Annotated[str, "The fork that it has begun from; empty for a volume's first one."]
    root: Annotated[str, "The fork that the last activation began, or else the first."]


class PromotableStatus(TypedDict):
    """Whether `replctl promote` without options would be granted now."""

    ok: Annotated[bool, "True if it would."]
    reason: Annotated[str, "The evidence, or the reason for the refusal."]
    next: Annotated[str, "What would make the promotion possible."]
    next_steps: NotRequired[_Steps]
    code: Annotated[str, "The error code of the refusal."]


class ThrottleStatus(TypedDict):
    """This node's pause and rate limit for resyncs."""

    paused: Annotated[bool, "True while an operator has paused resyncs."]
    rate_limit_bytes_per_s: Annotated[int, "The rate limit; 0 for none."]
    by: Annotated[str, "Who paused them."]
    since_s: Annotated[float | None, "When they were paused."]


class PermitWaitStatus(TypedDict):
    """A frozen primary's wait for a permit to continue degraded."""

    peer: Annotated[Word, "The peer that was lost."]
    generation: Annotated[int, "The counter of the generation for which the permit is requested."]
    since_s: Annotated[float | None, "When the wait began."]
    for_s: Annotated[float, "How long it has lasted."]


class PermitStatus(TypedDict):
    """A permit that let the volume run without a peer."""

    generation: Annotated[int, "The counter of the generation that it created."]
    kind: Annotated[Word, "That generation's origin, such as `alone`, `peer-dead` or `data-lost`."]
    at_s: Annotated[float | None, "When it was given."]
    permit: Annotated[str, "Who or what gave it."]
    answered: Annotated[bool, "Whether that generation may have acknowledged writes."]


class TakeoverStatus(TypedDict):
    """A change of the primary: a failover, a handover, or a promotion by an operator."""

    primary: Annotated[Word, "The node that became primary."]
    former: Annotated[Word, "The node that was primary before."]
    at_s: Annotated[float | None, "When that happened."]


class RemovedMemberStatus(TypedDict):
    """A member of the in-sync set that is no longer a configured peer. It may still be primary."""

    name: Annotated[Word, "The node's name."]
    contact_lost_time_s: Annotated[float | None, "When contact with it was lost."]


class AwayStatus(TypedDict):
    """A time during which a peer was disconnected."""

    from_s: Annotated[float, "When the connection was lost."]
    to_s: Annotated[float, "When it came back."]


class ProgressStatus(TypedDict):
    """The progress of a resync, a verify or a repair."""

    done_bytes: Annotated[int, "The bytes that are done."]
    remaining_bytes: Annotated[int, "The bytes that remain."]
    rate_bytes_per_s: Annotated[float, "The recent rate."]
    eta_s: Annotated[float | None, "The estimated time left; null if it cannot be estimated."]
    rate_limit_bytes_per_s: Annotated[int, "The rate limit in force; 0 for none."]


class CopyStatus(ProgressStatus):
    """The progress of a resync, a rebuild or a move, and what decides its rate."""

    priority: Annotated[
        str, "The source's `resync_priority`; `clients` for a planned move; empty if none is known."
    ]
    limited_by: Annotated[
        str,
        "What has limited it in the last seconds: `clients`, `other-resync`, `rate-limit`, "
        "`source-disk` or `link-or-target`. Empty at first, and while it is paused.",
    ]


class ResyncStatus(CopyStatus):
    """A resync in progress. Its rate limit may be that of either node."""

    stalled: Annotated[str, "Why it makes no progress; empty while it does."]


class HandshakeStatus(TypedDict):
    """The decision of a handshake."""

    rule: Annotated[str, "The rule that decided it."]
    action: Annotated[str, "What this node does as a result."]
    both_primary: NotRequired[
        Annotated[bool, "Present while the connection is refused and both nodes are primary."]
    ]
    sentence: Annotated[str, "The decision in words."]
    next: Annotated[str, "What to run or do next."]
    next_steps: NotRequired[_Steps]


class ProblemStatus(TypedDict):
    """A reason why something does not work, or would not: a link, a failover, a service."""

    code: Annotated[Word, "Its stable code."]
    node: NotRequired[Annotated[str, "In `blockers` and `ailments`: the node that reports it."]]
    why: Annotated[str, "What is wrong."]
    next: Annotated[str, "What to run or do next."]
    next_steps: NotRequired[_Steps]


class StrangerStatus(TypedDict):
    """A machine that has the identity of a volume's peer, and is not that peer."""

    node: Annotated[Word, "The node whose identity it has."]
    address: Annotated[str, "The machine's IP address."]


class RecoveryStep(TypedDict):
    """A command in the advice for a volume. `next_steps` says what it may lose."""

    node: Annotated[str, "The node on which to run it; empty for any."]
    command: Annotated[str, "The command line."]


class RecoveryStatus(TypedDict):
    """The cluster's advice for a volume that no node serves, or whose restore has not finished."""

    state: Annotated[
        Word, "`replica`, `waiting`, `wastebasket`, `backup`, `restoring` or `no-copy`."
    ]
    why: Annotated[str, "What is left of each replica."]
    next: Annotated[str, "The possible next steps. The one that loses least is first."]
    next_steps: NotRequired[_Steps]
    steps: Annotated[list[RecoveryStep], "The commands in `next`, unless it quotes a replica."]


class CertificateStatus(TypedDict):
    """A certificate that this node depends on."""

    use: Annotated[str, "`node`, `authority`, `etcd`, `etcd-authority` or `nbd-client`."]
    name: Annotated[str, "The name that it is for."]
    path: Annotated[str, "Its file; empty for a client's certificate."]
    fingerprint: Annotated[str, "Its SHA-256; empty if it cannot be read."]
    expires_time_s: Annotated[float | None, "When it expires; null if it cannot be read."]
    problem: Annotated[ProblemStatus | None, "Set if it expires within 30 days, or is unusable."]


class PeerStatus(TypedDict):
    """A peer of a volume, as this node knows it."""

    name: Annotated[Word, "The peer's name."]
    connection_state: Annotated[
        Word, "`disconnected`, `connecting`, `connected`, `split-brain` or `refused`."
    ]
    disk_state: Annotated[Word, "The disk state that it last reported, or `unknown`."]
    replication_state: Annotated[
        Word, "`off`, `established`, `settling`, `sync-source`, `sync-target` or `paused`."
    ]
    role: Annotated[Word, "The role that it last reported, or `unknown`."]
    out_of_sync_bytes: Annotated[int, "The bytes that are known to be out of sync."]
    resync: Annotated[ResyncStatus | None, "The resync in progress."]
    phase: NotRequired[Annotated[str, "The connection's phase in the peer protocol."]]
    refusal: NotRequired[Annotated[str, "Why the connection was refused."]]
    refusal_code: NotRequired[Annotated[str, "The code of that refusal."]]
    in_sync: NotRequired[Annotated[bool, "True while it is connected and has every write."]]
    split_brain: NotRequired[
        Annotated[bool, "True while a split-brain is unresolved, even if it is disconnected."]
    ]
    member: NotRequired[Annotated[bool, "True while it is in the in-sync set."]]
    stopped: NotRequired[
        Annotated[bool, "True if this node saw it stop cleanly, and it has not connected since."]
    ]
    silent_s: NotRequired[
        Annotated[float | None, "While disconnected: for how long this worker has not heard it."]
    ]
    slow_s: NotRequired[Annotated[float | None, "While it is slow: how long a request has waited."]]
    slow_why: NotRequired[Annotated[str, "While it is slow: which request is outstanding."]]
    dropped_after_s: NotRequired[
        Annotated[float | None, "While it is slow: the timeout that will disconnect it."]
    ]
    round_trip_s: NotRequired[Annotated[float | None, "How long the last ping took."]]
    contact_lost_time_s: NotRequired[Annotated[float | None, "When contact with it was lost."]]
    contact_lost_before_s: NotRequired[
        Annotated[float | None, "If that time is unknown: when this node started without contact."]
    ]
    last_away: NotRequired[Annotated[AwayStatus | None, "Its last absence that has ended."]]
    resync_sent_bytes_total: NotRequired[Annotated[int, "Resync data and digests sent to it."]]
    broken_connections_total: NotRequired[
        Annotated[int, "Connections that ended with corrupt data or a protocol violation."]
    ]
    last_handshake: NotRequired[Annotated[HandshakeStatus | None, "The last handshake."]]
    last_failure: NotRequired[
        Annotated[str, "While disconnected: why the last connection or attempt failed."]
    ]
    link_problem: NotRequired[
        Annotated[ProblemStatus | None, "Why it is not connected, or keeps losing the connection."]
    ]
    enabled: NotRequired[Annotated[bool, "While disconnected: false after `replctl disconnect`."]]
    encrypted: NotRequired[Annotated[bool, "True if every connection to it uses TLS."]]


class DropoutStatus(TypedDict):
    """A replica that keeps dropping out."""

    node: Annotated[Word, "Its node."]
    seen_by: Annotated[Word, "The node that has counted the dropouts, while it was primary."]
    count: Annotated[int, "The dropouts of the last 24 hours."]
    unusable_s: Annotated[float, "Their total time, as it counts towards `replace_after`."]
    was_cut_off: NotRequired[
        Annotated[bool, "True if `seen_by` had mostly lost etcd or all its links at those times."]
    ]
    obstacle: NotRequired[Annotated[ProblemStatus, "Why its move, which is due, does not begin."]]


class ConnectionStatus(TypedDict):
    """An open connection of a volume to another node."""

    peer: Annotated[Word, "That node's name."]
    kind: Annotated[Word, "`replication` or `forwarding`."]
    remote: Annotated[str, "The address that this node has dialled, or the host that has dialled."]


class ReplicasStatus(TypedDict):
    """The replicas of a volume that has three, as this node knows them."""

    wanted: Annotated[int, "How many the volume is to have: 3, or 2 while it shrinks."]
    members: Annotated[list[str], "The nodes of the in-sync pair, the primary first."]
    follower: Annotated[str, "The node of the third replica while writes wait for it, or empty."]
    in_sync: Annotated[
        list[str], "The nodes that have every write. Any other node repeats the primary's report."
    ]
    is_follower: Annotated[bool, "True if this replica is the follower, or was that last."]
    third: Annotated[
        PeerStatus | None, "The node that is not the peer. Only a primary stays connected to it."
    ]


class ReplicaChange(TypedDict):
    """A change of a volume's nodes to three, from three, or of one of three."""

    kind: Annotated[Word, "`growing`, `shrinking` or `replacing`."]
    leaving: Annotated[
        str, "The node that the replica moves away from; empty for none, or until chosen."
    ]
    to: Annotated[str, "The node that gets a replica; empty for none."]


class ExportStatus(TypedDict):
    """A volume's NBD export on this node."""

    serving: Annotated[bool, "True while this node serves new clients from its own replica."]
    pending: NotRequired[Annotated[bool, "True while clients are held until the role is decided."]]
    reason: Annotated[str, "The text for a client that is refused."]
    primary: Annotated[str | None, "The node that is known to be primary."]
    read_only: Annotated[bool, "True for a standby."]
    can_multi_conn: NotRequired[Annotated[bool, "True if a client may use several connections."]]


class DiskIoStatus(TypedDict):
    """How a worker reads and writes its backing."""

    cache: Annotated[Word, "The mode in effect: `direct` or `writeback`."]
    engine: Annotated[Word, "What carries out the requests: `io_uring`, `aio` or `threads`."]
    fallback: Annotated[str, "Why direct I/O or io_uring was refused; empty if neither was."]


class LaneStatus(TypedDict):
    """How many requests take the [lane](status.md#the-lane). A secondary counts writes only."""

    state: Annotated[Word, "`on`, `off` with `lane = false`, or `unavailable`."]
    why_unavailable: Annotated[str, "The reason why this worker cannot use it; empty if it can."]
    carried: Annotated[int, "The requests that it has carried since the worker's start."]
    declined: Annotated[dict[str, int], "The requests that took the Python path, by reason."]
    recent_share: Annotated[
        float | None, "Its share in the minute before the last request, 0 to 1; null before any."
    ]
    recent_reason: Annotated[str, "The most frequent reason in that minute; empty for none."]


class IoLimitsStatus(TypedDict):
    """A volume's I/O limits. Only a primary counts, and the totals restart with the worker."""

    iops_limit: Annotated[int, "The volume's `iops_limit`; 0 for none."]
    bandwidth_limit_bytes_per_s: Annotated[int, "Its `bandwidth_limit`; 0 for none."]
    is_suspended: Annotated[bool, "True while a snapshot, a sync or the services lift them."]
    waiting_requests: Annotated[int, "The requests that wait for a limit now."]
    delayed_requests: Annotated[int, "The requests that have begun after such a wait."]
    waited_s: Annotated[float, "The sum of their waits."]


class SpaceStatus(TypedDict):
    """The free space under a backing file."""

    free_bytes: Annotated[int, "The free space of its filesystem."]
    needed_bytes: Annotated[int, "The part of the backing that is shared or not allocated yet."]
    low: Annotated[bool, "True if the backing may soon run out of space."]
    is_thin: NotRequired[Annotated[bool, "True if its disk may be over-committed."]]


class UsageStatus(TypedDict):
    """The [space that one replica takes](../operations/disks.md#see-what-takes-the-space)."""

    total_bytes: Annotated[int, "The sum of the four parts."]
    backing_bytes: Annotated[int, "The allocated part of a file, or the size of a block device."]
    shared_bytes: NotRequired[
        Annotated[int, "Further blocks of the file, which count for an older one that has them."]
    ]
    snapshots_bytes: Annotated[int, "Its files in `snapshot_dir`."]
    undo_bytes: Annotated[int, "Its discarded versions."]
    metadata_bytes: Annotated[int, "Its metadata and its digests."]
    is_device: Annotated[bool, "True if the backing is a block device."]


class RepairedSectorsStatus(TypedDict):
    """The unreadable sectors of the local replica. The counts restart at zero with the worker."""

    total: Annotated[int, "The sectors of 512 bytes that were rewritten from the peer."]
    recent: Annotated[int, "The read errors of the last hour. The replica fails above 256."]


class UndoStatus(TypedDict):
    """The discarded versions that this node keeps."""

    versions: Annotated[int, "Their number."]
    whole: Annotated[int, "How many of them are whole: 0 or 1."]
    used_bytes: Annotated[int, "The space that they take in `state_dir`."]


class RollbackStatus(TypedDict):
    """A rollback to a snapshot that has not ended. No client is served meanwhile."""

    name: Annotated[str, "The snapshot; empty for the image from before a resync."]
    done_bytes: Annotated[int, "What the primary has written."]
    total_bytes: Annotated[int, "What it has to write; 0 until that is known."]
    problem: Annotated[ProblemStatus | None, "Why it cannot finish."]
    restoring: Annotated[bool, "On the primary: it only follows if a running restore fails."]


class HolderStatus(TypedDict):
    """A node whose device may use the volume."""

    node: Annotated[str, "Its name."]
    number: Annotated[int, "It grows with each new holder."]


class SecondHolderStatus(HolderStatus):
    """The node that holds the volume beside the first, during a migration."""

    since_s: Annotated[int, "When it got its number, in seconds since 1970."]


class StandbyStatus(TypedDict):
    """What a standby follows, and the backup that it holds."""

    store: Annotated[str, "The store's name or address."]
    key_file: Annotated[str, "The path of its key; may be empty."]
    credentials_file: Annotated[str, "The path of its credentials; may be empty."]
    source: Annotated[str, "The volume whose backups it applies."]
    every_s: Annotated[int, "How often the primary looks for a new backup."]
    backup: Annotated[str, "The id of the backup that it holds."]
    made_at_s: Annotated[int, "When that was taken."]
    line: Annotated[str, "The fork that it follows; empty until its first update after 0.3."]
    root_line: Annotated[str, "The `root` of that fork."]
    position: Annotated[list[int], "That backup's position on the fork."]
    problem: NotRequired[Annotated[ProblemStatus | None, "On the primary: why an update failed."]]


class MissingSnapshotsStatus(TypedDict):
    """The snapshots that a node in sync has lacked for a while, without fetching them."""

    node: Annotated[Word, "The node that lacks them."]
    count: Annotated[int, "How many it lacks."]
    newest: Annotated[str, "The name of the newest."]


class SuspectSnapshotsStatus(TypedDict):
    """The snapshots that a node has kept through a failure of its replica, and not yet verified."""

    node: Annotated[Word, "The node that holds them."]
    count: Annotated[int, "How many they are."]
    newest: Annotated[str, "The name of the newest."]


class SnapshotsStatus(TypedDict):
    """The snapshots of a volume."""

    count: Annotated[int, "How many this node or its connected peer holds."]
    newest_s: Annotated[int | None, "When the newest was taken."]
    used_bytes: Annotated[int, "The space that they take on this node."]
    limit_bytes: Annotated[int, "`snapshot_size`, or less if their filesystem has less free space."]
    low: Annotated[bool, "Whether they take 80 % of that."]
    lacking_here: Annotated[int, "How many only the peer holds."]
    lacking_there: Annotated[int | None, "How many only this node holds; null without a peer."]
    missing: NotRequired[
        Annotated[list[MissingSnapshotsStatus], "Those that a node has lacked for a while."]
    ]
    fetching: Annotated[str | None, "The one that this node is copying from its peer."]
    damaged: Annotated[int, "In how many a read has failed on this node."]
    doubted: NotRequired[
        Annotated[int, "How many this node has yet to compare with its peer's, or to replace."]
    ]
    suspect: NotRequired[
        Annotated[list[SuspectSnapshotsStatus], "Those that a failed replica has left unverified."]
    ]
    loss: Annotated[ProblemStatus | None, "Why this node has lately had to delete some."]
    lost_to_fault: NotRequired[
        Annotated[
            bool | None,
            "Whether damage or a failing disk has cost one that it has not got back; null until "
            "this node has opened them.",
        ]
    ]
    not_moved: NotRequired[
        Annotated[ProblemStatus, "Why they are still in their former `snapshot_dir` on this node."]
    ]
    has_image: Annotated[bool, "Whether a resync target keeps its last whole image."]
    rollback: Annotated[RollbackStatus | None, "The rollback that is under way."]


class BackupRunStatus(TypedDict):
    """A backup that is running."""

    node: Annotated[Word, "The node that reads its replica."]
    done_bytes: Annotated[int, "What it has read."]
    total_bytes: Annotated[int, "What it has to read; 0 until that is known."]


class BackupStatus(TypedDict):
    """The backups of a volume. Connected nodes show the same, within a few seconds."""

    store: Annotated[str | None, "The name of the schedule's store; null without a schedule."]
    every_s: Annotated[int | None, "The schedule's period."]
    last_id: Annotated[
        str | None,
        "The newest backup in that store, or without a schedule the last that a running daemon "
        "has seen made. Null if none is known.",
    ]
    last_made_at_s: Annotated[int | None, "When its snapshot was taken."]
    last_age_s: Annotated[int | None, "Its age. Setting a clock does not change it."]
    running: Annotated[BackupRunStatus | None, "A backup that runs on either node."]
    failure: Annotated[ProblemStatus | None, "Why the schedule's last attempt has failed."]
    overdue: Annotated[ProblemStatus | None, "Set after two periods without a backup."]
    checked_age_s: NotRequired[
        Annotated[int | None, "Since the store was compared with what the backups need."]
    ]
    proven_age_s: NotRequired[
        Annotated[
            int | None,
            "Each chunk of the newest backup was stored or read back within this time, and none is "
            "known to be damaged. Null if that does not hold, or is not known.",
        ]
    ]
    damaged: NotRequired[Annotated[ProblemStatus | None, "Set while a backup is damaged."]]
    notice: NotRequired[Annotated[str, "What else the last check has to tell; may be empty."]]
    expiring: NotRequired[
        Annotated[list[ExpiryStatus], "What a weakened `keep` will delete, the earliest first."]
    ]


class SnapshotEntry(TypedDict):
    """One snapshot, in the result of the command `snapshots`."""

    name: Annotated[str, "Its name."]
    id: Annotated[str, "Distinguishes it from an earlier one of the same name."]
    kind: Annotated[str, "`operator`, `rollback`, `backup`, `restored`, or a period."]
    order: NotRequired[Annotated[int, "Higher than that of the earlier snapshots."]]
    made_at_s: Annotated[int, "When it was taken."]
    size_bytes: Annotated[int, "The volume's size then."]
    nodes: Annotated[list[str], "The nodes that hold it. A peer counts only while it is connected."]
    damaged: Annotated[bool, "Whether a read of it has failed on this node."]
    doubted: NotRequired[Annotated[bool, "Whether this node has yet to compare or replace it."]]
    suspect_on: NotRequired[
        Annotated[list[str], "The nodes whose copy is unverified since their replica failed."]
    ]
    used_bytes: Annotated[int | None, "The space that it takes on this node."]
    freed_bytes: Annotated[int | None, "What deleting it would free there."]


class VolumeNbdStatus(TypedDict):
    """The counters of a volume's NBD clients. They restart at zero with the worker."""

    connections: Annotated[int, "Connections, open and ended."]
    requests: Annotated[int, "Requests."]
    errors: Annotated[int, "Requests that got an error."]
    bytes_read: Annotated[int, "Bytes that clients asked to read."]
    bytes_written: Annotated[int, "Bytes that clients sent to be written."]
    limit_waits: Annotated[int, "How often a limit paused reading from a client."]
    limits: Annotated[dict[str, int], "How often each limit was hit, by its name."]
    finished: Annotated[int, "Connections that were closed cleanly."]
    hung_up: Annotated[int, "Connections on which a send or receive failed."]
    violations: Annotated[int, "Connections closed for a protocol violation."]
    stalled: Annotated[int, "Connections closed for holding buffers without progress."]
    idle: Annotated[int, "Connections closed after `idle_s` without a request."]
    file_failures: Annotated[int, "Connections closed because a read failed in mid-reply."]
    abandoned: Annotated[int, "Connections that the server closed, as on a demotion."]
    bugs: Annotated[int, "Connections closed because of a bug in the server."]
    over_limit: Annotated[int, "Clients refused at the `clients` limit."]
    stalled_clients: Annotated[int, "Clients whose requests have had no reply for 5 s, now."]
    bytes_held: Annotated[int, "The bytes that count against `total_bytes` now."]


class HistogramStatus(TypedDict):
    """How long the operations of one kind took."""

    counts: Annotated[
        list[int], "The operations in each bucket, not cumulative. The last has no upper bound."
    ]
    sum_s: Annotated[float, "The sum of their durations."]


class LatencyStatus(TypedDict):
    """A volume's histograms of latency. They restart at zero with the worker."""

    clock_s: Annotated[float, "When they and `nbd` were read, in seconds since boot."]
    bounds_s: Annotated[list[float], "The upper bounds of the buckets."]
    read: Annotated[HistogramStatus, "Reads of this node's clients, from arrival to reply."]
    write: Annotated[HistogramStatus, "Their writes."]
    flush: Annotated[HistogramStatus, "Their flushes."]
    other: Annotated[HistogramStatus, "Their other requests, such as trims and zeroings."]
    peer: Annotated[HistogramStatus, "Writes, from being sent to the peer's acknowledgement."]
    sync: Annotated[HistogramStatus, "Syncs of this node's backing."]


class ClientStatus(TypedDict):
    """An NBD client that is connected to this node."""

    name: Annotated[Word, "Its address or process id, and the names in its certificate."]
    route: Annotated[Word, "Where its requests go: `here`, `peer` or `waiting`."]
    primary_only: Annotated[bool, "True for a block device of `replctl`. It is never forwarded."]


class ClosedClientsStatus(TypedDict):
    """Clients that were closed because staying connected could have hidden lost writes."""

    reason: Annotated[str, "The stable name of the reason."]
    why: Annotated[str, "The reason in words."]
    clients: Annotated[int, "How many were closed."]
    at_s: Annotated[float | None, "When they were closed."]


class ForwardingStatus(TypedDict):
    """The clients of a volume with `export = "any"`. The totals restart at zero with the worker."""

    route: Annotated[Word, "Where requests go now: `here`, `peer` or `waiting`."]
    to: Annotated[str | None, "The node that executes them; null while they wait."]
    accepts: Annotated[bool, "True while the worker takes new clients in either role."]
    refusal: Annotated[ProblemStatus | None, "Set if the peer takes no forwarded requests."]
    waiting_s: Annotated[float | None, "While requests wait for a primary: for how long."]
    waits_for: Annotated[str | None, "While the route is `waiting`: the cause, in words."]
    clients: Annotated[list[ClientStatus], "The first 32 clients, beginning with `primary_only`."]
    primary_only_clients: Annotated[int, "The number of clients that are never forwarded."]
    peer_clients: Annotated[int, "The peer's clients whose requests this node executes."]
    kept_requests: Annotated[int, "Unanswered requests, which are kept to be sent again."]
    kept_bytes: Annotated[int, "Their size."]
    forwarded_requests_total: Annotated[int, "Requests that were sent to the peer."]
    replayed_requests_total: Annotated[int, "Requests that were sent again."]
    closed_total: Annotated[dict[str, int], "Clients that could not stay connected, by reason."]
    last_closed: Annotated[ClosedClientsStatus | None, "The last time that happened."]


class WaitingClientsStatus(TypedDict):
    """The clients on this node that wait for a volume."""

    device: Annotated[str | None, "The attached block device whose requests wait."]
    held: Annotated[int, "NBD clients that are held in negotiation until the volume is served."]
    retrying: Annotated[
        bool, "True while a client keeps being refused: 3 times or more, over a second or more."
    ]
    stalled: Annotated[int, "Connected clients with requests in flight and no reply for 5 s."]
    unrouted: NotRequired[
        Annotated[int, 'With `export = "any"`: connected clients that reach no primary.']
    ]
    no_primary: Annotated[bool, "True if no node is known to be primary."]
    why: Annotated[str, "One sentence that names the clients and the cause."]


class FitnessStatus(TypedDict):
    """Whether the nodes can serve a volume."""

    fit: Annotated[bool, "True while this node has no fault that affects the volume."]
    ailments: Annotated[list[ProblemStatus], "The faults of this node and of a connected peer."]
    gives_way: Annotated[bool, "True while this unfit primary is to hand over to its healthy peer."]
    can_hand_over: Annotated[bool, "True on a primary whose peer could take over from it now."]
    corrupting_nodes: NotRequired[
        Annotated[list[str], "Of this node and the connected ones: those whose disks corrupt data."]
    ]
    leaves_disk: NotRequired[
        Annotated[bool, "True while this primary is to switch, because its disk corrupts data."]
    ]
    withdrawn: Annotated[bool, "True while this node has stepped down and refuses its peer."]
    successor: Annotated[str | None, "The peer, once it has taken over from a withdrawn node."]
    in_doubt: Annotated[bool, "True on a primary that may have been replaced 30 s ago."]
    disk_wait_s: Annotated[float, "The age of the oldest running disk operation."]


class FailoverStatus(TypedDict):
    """A volume's automatic failover."""

    engine: Annotated[Word, "`[failover] engine`."]
    lease_s: Annotated[float, "`[failover] lease_s`."]
    prefer: Annotated[str | None, "The volume's `prefer`."]
    serve_after_outage_s: Annotated[float | None, "The volume's `serve_after_outage_s`."]
    paused: Annotated[bool, "True while an operator has paused it."]
    armed: Annotated[bool, "True while this node may claim the volume."]
    stranded: Annotated[bool, "True if no primary is known, and this node cannot take over."]
    score: Annotated[int | None, "Under Pacemaker: the promotion score; null if it has none."]
    has_lease: Annotated[bool, "False while the read lease has lapsed, unless the volume is idle."]
    blockers: Annotated[list[ProblemStatus], "Empty if a failover would work now."]


class ServiceStatus(TypedDict):
    """An entry of the volume's `start` list."""

    service: Annotated[Word, "The entry, such as `mount:/srv/data`."]
    state: Annotated[Word, "`stopped`, `starting`, `running`, `stopping`, `failed` or `unknown`."]
    start_timeout_s: Annotated[float, "The time limit of its start."]
    stop_timeout_s: Annotated[float, "The time limit of its stop."]
    volume: NotRequired[Annotated[Word, "Only for the mount of another volume: its name."]]


class GroupStatus(TypedDict):
    """The [volumes of one service](../operations/services.md#a-service-on-several-volumes)."""

    leader: Annotated[Word, "The volume that lists the services."]
    leader_id: Annotated[str, "That volume's `id` in the catalogue."]
    mounted: Annotated[list[str], "The other volumes, which those services mount."]


class ServicesStatus(TypedDict):
    """The services that follow a volume's primary."""

    state: Annotated[
        Word,
        "On this node: `stopped`, `starting`, `running`, `stopping`, `failed`, `unformatted`, "
        "`held` by `replctl services stop`, `waiting` for the other volumes of its group, or "
        "`none` without a `start` list.",
    ]
    peer_state: Annotated[str | None, "The same on the peer; null while it is not known."]
    error: Annotated[ErrorStatus | None, "The last failure on this node, until a retry."]
    entries: Annotated[list[ServiceStatus], "The services on this node, in their order."]
    blockers: Annotated[list[ProblemStatus], "Why they fail or would fail, on either node."]


class AttachmentStatus(TypedDict):
    """A volume's block device on this node."""

    device: Annotated[Word, "The device's path."]
    mount_points: Annotated[list[str], "Where the device or one of its partitions is mounted."]


class DifferenceStatus(TypedDict):
    """A range in which the replicas differ, or that is damaged."""

    offset: Annotated[int, "Its first byte."]
    length: Annotated[int, "Its length."]
    differing_bytes: Annotated[int, "Less than `length` if close ranges were joined into this one."]
    damaged_on: Annotated[
        str | None,
        "The node whose replica is damaged; null if the checksums do not show which, or if "
        "all are.",
    ]
    also_damaged_on: NotRequired[Annotated[str, "The second node, if two of three are damaged."]]
    lost: Annotated[bool, "True if it is damaged on every replica."]


class DamageStatus(TypedDict):
    """The blocks of one node's replica that differ from their stored digests."""

    damaged_bytes: Annotated[int, "The bytes that are damaged now, also the lost ones."]
    found_bytes: Annotated[int, "All damage that was ever found in this replica."]
    healed_bytes: Annotated[int, "The part of that which was healed from the other replica."]
    episodes: Annotated[int, "How often new damage was found. It begins anew after 180 clean days."]
    found_s: Annotated[int | None, "When damage was last found."]
    is_repeated: Annotated[bool, "True from the second episode on: replace that disk."]


class DigestsStatus(TypedDict):
    """The stored digests of this node's replica."""

    covered_share: Annotated[float, "The part of the data that has a valid digest, from 0 to 1."]
    uncovered_bytes: Annotated[int, "The bytes that have none, mostly because they have changed."]
    error: Annotated[str, "Why new digests cannot be stored; empty if they can."]


class ReadCheckStatus(TypedDict):
    """The checks of the reads that this node has served since the volume's worker started."""

    mode: Annotated[Word, "The volume's `read_check` on this node: `heal`, `strict` or `off`."]
    read_bytes: Annotated[int, "The bytes that clients have read."]
    checked_bytes: Annotated[int, "Those of them that were compared with a digest."]
    checked_share: Annotated[float | None, "Their share, from 0 to 1; null before the first read."]
    healed_blocks: Annotated[int, "The blocks of 4 KiB that were healed because of a read."]
    unhealed_blocks: Annotated[int, "The blocks that fail their digests, and no peer could heal."]
    agreed_blocks: Annotated[int, "The blocks that fail their digests, and are equal everywhere."]


class VerifyRunStatus(ProgressStatus):
    """A verify or a repair. A byte is done once a verify has compared it, or a repair copied it."""

    id: Annotated[str, "Its id. A run that is continued gets a new one."]
    kind: Annotated[str, "`verify` or `repair`."]
    state: Annotated[str, "`running`, `stopped` or `finished`."]
    source: Annotated[str | None, "For a repair: the node whose replica is kept."]
    heals: Annotated[
        bool, "True for a verify that overwrites the blocks that fail their stored checksums."
    ]
    alone_on: Annotated[str | None, "For a self-check: the only node whose replica is read."]
    left_out: NotRequired[
        Annotated[list[str], "Of three replicas: the nodes that were away, and are not compared."]
    ]
    by: Annotated[str, "Who started it."]
    is_automatic: NotRequired[Annotated[bool, "True for the verify that a new clone starts."]]
    started_s: Annotated[int, "When it was first started, in seconds since 1970."]
    ended_s: Annotated[int | None, "When it was stopped or finished."]
    start_bytes: Annotated[int, "The start of its range."]
    end_bytes: Annotated[int, "The end of its range."]
    repaired_bytes: Annotated[int, "The bytes that a repair has copied, or a verify has healed."]
    reason: Annotated[str, "Why it waits or was stopped; empty otherwise."]


class DamagedSnapshotStatus(TypedDict):
    """One node's copy of a snapshot, in which a saved block is damaged."""

    name: Annotated[str, "The snapshot's name."]
    damaged_on: Annotated[str, "The node."]


class VerifyStatus(TypedDict):
    """What verifies and other checks have found. Connected nodes show the same."""

    differing_bytes: Annotated[int, "The bytes that differ or are damaged, in blocks of 4 KiB."]
    range_count: Annotated[
        int, "The number of ranges that hold them. Beyond 1,000, close ones are joined."
    ]
    ranges: Annotated[list[DifferenceStatus], "The first 8. `GET .../verify` lists all."]
    verified_s: Annotated[int | None, "When the last verify of the whole volume finished."]
    run: Annotated[VerifyRunStatus | None, "The latest verify or repair; null before the first."]
    lost_bytes: Annotated[int, "The part of `differing_bytes` that is damaged on every replica."]
    damage: Annotated[dict[str, DamageStatus], "The damage of each replica, by its node's name."]
    damaged_snapshots: Annotated[
        list[DamagedSnapshotStatus], "The first 8, on this node and on connected replicas."
    ]


class GrowthStatus(TypedDict):
    """A change of the volume's size that has not ended."""

    size_bytes: Annotated[int, "The new size."]
    remaining_bytes: Annotated[int, "The new space that either node has yet to check or zero."]
    checking: NotRequired[Annotated[bool, "Whether the new space is only being read so far."]]
    waits_for: Annotated[str | None, "A member that has not stored the size that this node has."]
    problem: Annotated[ProblemStatus | None, "Set while that stops the replication."]


# `from` is a keyword, so this type cannot be written as a class.
MoveStatus = TypedDict(
    "MoveStatus",
    {
        "from": Annotated[Word, "The node whose replica leaves."],
        "to": Annotated[Word, "The node whose replica succeeds it."],
        "state": Annotated[Word, "`waiting`, `copying`, `done` or `cancelled`."],
        "why": Annotated[str, "What it waits for; empty otherwise."],
        "progress": Annotated[CopyStatus | None, "The resync of the new replica."],
    },
)
MoveStatus.__doc__ = "A move or a replacement of the peer's replica."


class VolumeStatus(TypedDict):
    """A volume on this node."""

    name: Annotated[Word, "The volume's name."]
    size_bytes: Annotated[int, "The size that new clients get."]
    role: Annotated[Word, "`primary` or `secondary`."]
    disk_state: Annotated[
        Word, "`diskless`, `failed`, `inconsistent`, `outdated`, `consistent` or `up-to-date`."
    ]
    generation: Annotated[GenerationStatus, "The current generation."]
    serving: Annotated[bool, "True while this node serves the volume."]
    promotable: Annotated[PromotableStatus, "Whether this node could be promoted."]
    peers: Annotated[list[PeerStatus], "The configured peers."]
    why: Annotated[str, "The most important fact about its state; empty if all is well."]
    next: Annotated[str, "What to run or do next."]
    next_steps: NotRequired[_Steps]
    clients: Annotated[int, "The number of connected NBD clients."]
    client_names: Annotated[list[str], "The names of the first 32 of them."]
    export: Annotated[ExportStatus, "Its NBD export."]
    problem: Annotated[ErrorStatus | None, "Why it is not open, or why its worker is silent."]
    worker_pid: Annotated[int | None, "The process id of its worker."]

    # The worker reports these while the volume is open.
    volume_id: NotRequired[Annotated[str, "Its lineage's id in hexadecimal; empty without one."]]
    lineage: NotRequired[Annotated[list[str], "The ids of its stored generations, newest first."]]
    is_forced: NotRequired[
        Annotated[bool, "False if no promotion was forced since a peer was last in sync."]
    ]
    is_solitary: NotRequired[Annotated[bool, "True if no other node has ever had its data."]]
    seed_id: NotRequired[
        Annotated[str, "The snapshot from whose local copy on this node the volume began."]
    ]
    move: NotRequired[Annotated[MoveStatus | None, "Set on the node whose replica stays."]]
    replicas: NotRequired[Annotated[ReplicasStatus | None, "Null without a third replica."]]
    frozen: NotRequired[Annotated[bool, "True while client requests wait."]]
    disk_full: NotRequired[Annotated[str, "Why writes find no free space; empty if they do."]]
    resume_pending: NotRequired[
        Annotated[bool, "True while a restarted primary waits to resume its role."]
    ]
    pending_requests: NotRequired[Annotated[int, "Client requests that are not acknowledged yet."]]
    growth: NotRequired[Annotated[GrowthStatus | None, "Null unless its size is changing."]]
    hot_extents: NotRequired[Annotated[int, "The number of active write-intent extents."]]
    intent_bytes: NotRequired[Annotated[int, "The bytes that are compared after a crash."]]
    resync_order: NotRequired[Annotated[ThrottleStatus, "The throttle for resyncs."]]
    cut_by: NotRequired[Annotated[str, "Who ran `replctl disconnect`; empty if it may connect."]]
    alone: NotRequired[Annotated[PermitWaitStatus | None, "Set while it waits for a permit."]]
    released: NotRequired[
        Annotated[bool, "True if this node gave its peer a promotion grant when it stopped."]
    ]
    frozen_s_total: NotRequired[Annotated[float, "The total time spent waiting for permits."]]
    without_redundancy_s_total: NotRequired[
        Annotated[float, "The time since the worker's start in which the peer was not in sync."]
    ]
    permits: NotRequired[
        Annotated[list[PermitStatus], "The permits since all peers were in sync, newest first."]
    ]
    takeover: NotRequired[
        Annotated[TakeoverStatus | None, "The last one; null once all peers were in sync after it."]
    ]
    removed_members: NotRequired[
        Annotated[list[RemovedMemberStatus], "Members that were removed from the configuration."]
    ]
    verify: NotRequired[
        Annotated[VerifyStatus | None, "Null until a verify has run or damage is found."]
    ]
    digests: NotRequired[Annotated[DigestsStatus | None, "Null with `digests = false`."]]
    read_check: NotRequired[Annotated[ReadCheckStatus, "The checks of the clients' reads."]]
    failover: NotRequired[Annotated[FailoverStatus | None, "Null if failover is manual."]]
    fitness: NotRequired[Annotated[FitnessStatus, "Whether the nodes can serve it."]]
    space: NotRequired[Annotated[SpaceStatus | None, "The free space; null for a block device."]]
    repaired_sectors: NotRequired[Annotated[RepairedSectorsStatus, "Its unreadable sectors."]]
    snapshots: NotRequired[Annotated[SnapshotsStatus, "Its snapshots."]]
    snapshot_clients: NotRequired[Annotated[int, "The NBD clients that read its snapshots here."]]
    standby: NotRequired[Annotated[StandbyStatus | None, "Null for an ordinary volume."]]
    line: NotRequired[Annotated[LineStatus, "The fork that its new backups belong to."]]
    overwrite_id: NotRequired[
        Annotated[str, "Changes with each rollback, restore, or acceptance of its group's data."]
    ]
    unmarked: NotRequired[
        Annotated[
            StandbyStatus | None,
            "A former standby's source, until the store records its activation.",
        ]
    ]
    holder: NotRequired[Annotated[HolderStatus | None, "Null unless a node has acquired it."]]
    second_holder: NotRequired[
        Annotated[SecondHolderStatus | None, "The newer of two holders. Otherwise null."]
    ]
    has_migrated: NotRequired[Annotated[bool, "True if its holder is the one that stayed of two."]]
    undo: NotRequired[Annotated[UndoStatus, "Its discarded versions."]]
    disk_io: NotRequired[Annotated[DiskIoStatus, "How the worker reads and writes the backing."]]
    lane: NotRequired[Annotated[LaneStatus, "Its native path for ordinary requests."]]
    io_limits: NotRequired[Annotated[IoLimitsStatus, "Its I/O limits, and the waits for them."]]
    dropouts: NotRequired[Annotated[list[DropoutStatus], "The replicas that keep dropping out."]]
    slow_replicas: NotRequired[
        Annotated[list[str], "On a primary: the nodes that keep its clients waiting for seconds."]
    ]
    slow_turns: NotRequired[Annotated[int, "Turns of the worker that took unusually long."]]
    spin: NotRequired[Annotated[bool, "Whether its worker and its devices may busy-poll."]]
    spun_s: NotRequired[Annotated[float, "The total time spent busy-polling."]]
    nbd: NotRequired[Annotated[VolumeNbdStatus, "The counters of its NBD clients."]]
    latency: NotRequired[Annotated[LatencyStatus, "Its histograms of latency."]]
    forwarding: NotRequired[Annotated[ForwardingStatus | None, 'Null unless `export = "any"`.']]

    # The supervisor adds these. They are not in the `volume` of a command's result.
    worker_state: NotRequired[
        Annotated[str, "`stopped`, `starting`, `running`, `silent`, `restarting` or `stopping`."]
    ]
    worker_starts_total: NotRequired[Annotated[int, "How often its worker was started."]]
    connections: NotRequired[Annotated[list[ConnectionStatus], "Its connections to other nodes."]]
    strangers: NotRequired[
        Annotated[list[StrangerStatus], "The machines that have lately posed as its peer."]
    ]
    waiting_clients: NotRequired[
        Annotated[WaitingClientsStatus | None, "Null while no client on this node waits for it."]
    ]
    services: NotRequired[Annotated[ServicesStatus | None, "Null if neither node has any."]]
    backup: NotRequired[Annotated[BackupStatus | None, "Null without a schedule or a backup."]]
    attachment: NotRequired[Annotated[AttachmentStatus | None, "Null unless it is attached here."]]
    usage: NotRequired[Annotated[UsageStatus | None, "Its space on this node; null if unknown."]]
    in_catalogue: NotRequired[Annotated[bool, "True if the catalogue defines it, not a file."]]
    entry_id: NotRequired[Annotated[str, "Its `id` in the catalogue; empty for one of the files."]]
    instance_id: NotRequired[
        Annotated[str, "Only without `entry_id` and `volume_id`: an id until the daemon restarts."]
    ]
    is_creating: NotRequired[Annotated[bool, "True until its creation admits clients."]]
    group: NotRequired[Annotated[GroupStatus, "Only if it mounts others, or another mounts it."]]
    replica_change: NotRequired[
        Annotated[ReplicaChange, "Only while one of three replicas is added, removed or replaced."]
    ]
    moving_to: NotRequired[
        Annotated[str, "Only on the node that a move takes the replica from: the new node."]
    ]
    recovery: NotRequired[Annotated[RecoveryStatus, "Only while it needs a recovery."]]
    blocked_handover: NotRequired[
        Annotated[ProblemStatus, "Only while a client keeps a move or a drain from switching it."]
    ]
    is_former: NotRequired[
        Annotated[bool, "Only for a deleted or renamed volume whose name another one has by now."]
    ]
    namesake: NotRequired[
        Annotated[ProblemStatus, "Only while the asked node keeps a former volume of this name."]
    ]
    answered_by: NotRequired[
        Annotated[str, "Only from a node without a replica: the node whose status this is."]
    ]
    snapshot_failure: NotRequired[
        Annotated[ProblemStatus | None, "On the primary: why its schedule or a program fails."]
    ]
    health: NotRequired[Annotated[HealthStatus, "The volume's health."]]
    findings: NotRequired[Annotated[list[FindingStatus], "All that is wrong, the worst first."]]


class NegotiationStatus(TypedDict, total=False):
    """The counters of the node's NBD listener. They are absent until it has started."""

    accepted: Annotated[int, "Connections accepted."]
    agreed: Annotated[int, "Handshakes that ended with an export."]
    ended: Annotated[int, "Clients that disconnected or were refused in the handshake."]
    dropped: Annotated[int, "Clients that violated the protocol or a per-client limit."]
    timed_out: Annotated[int, "Handshakes that timed out."]
    over_limit: Annotated[int, "Clients rejected at a limit of the whole node."]
    tls_refused: Annotated[int, "Clients that failed the TLS handshake."]
    encrypted: Annotated[int, "Clients that completed the TLS handshake."]
    tls_proxies_lost: Annotated[int, "TLS proxy processes that died."]
    limits: Annotated[dict[str, int], "How often each limit was hit, by its name."]
    handshakes: Annotated[int, "Clients in their handshake now."]
    held: Annotated[int, "Clients that are held now until their export is served."]
    tls_proxies: Annotated[int, "TLS proxy processes that run now."]


class NodeNbdStatus(NegotiationStatus):
    """Where the node exports its volumes, and the counters of its NBD listener."""

    socket: Annotated[str | None, "`[nbd] socket`."]
    listen: Annotated[str | None, "`[nbd] listen`."]
    tls: Annotated[str, "`[nbd] tls`."]


class ListenerStatus(TypedDict):
    """An address from `listen`, `addresses`, `metrics` or `web` in `[node]`, or `[nbd] listen`."""

    setting: Annotated[str, "The configuration key."]
    address: Annotated[str, "Its value."]
    listening: Annotated[list[str], "The numeric addresses that accept connections now."]
    waiting: Annotated[bool, "True while there is none. The node is then degraded."]
    why: Annotated[str, "Why it waits; empty unless it does."]
    next: Annotated[str, "What to run; empty unless it waits."]
    next_steps: NotRequired[_Steps]


class PathStatus(TypedDict):
    """The network path to one address of another node."""

    peer: Annotated[Word, "That node's name."]
    address: Annotated[str, "The address. Those of one node are listed in order of preference."]
    state: Annotated[Word, "`up`, `down`, `recovering`, or `unknown` while no path answers."]
    volumes: Annotated[list[str], "The volumes that replicate or forward over it."]
    why: Annotated[str, "While it is down or recovering: how its last probe has failed."]
    is_flapping: Annotated[bool, "True while it recovers from a repeated failure."]
    recovers_in_s: Annotated[float | None, "While it is recovering: the time until it is `up`."]
    ping_bytes: Annotated[int, "If it loses large packets: the payload of such a ping. Else 0."]


class VoterStatus(TypedDict):
    """A voter of etcd, as this node sees it."""

    endpoint: Annotated[str, "Its client URL, as in `[failover] endpoints`."]
    name: Annotated[str, "Its name in etcd; empty until a voter has answered."]
    usable: Annotated[bool, "True while it answers, has a leader and keeps up with the others."]
    is_running: NotRequired[Annotated[bool, "True while it answers, even if it is not usable."]]
    why: Annotated[str, "Why it is not usable; empty if it is."]
    warning: NotRequired[Annotated[ProblemStatus | None, "Set if its database is nearly full."]]


class HookStatus(TypedDict):
    """The runs of the `[hook]` command since the daemon started."""

    succeeded: Annotated[int, "Runs that ended with exit status 0."]
    failed: Annotated[int, "Runs that ended otherwise, or could not start."]
    timed_out: Annotated[int, "Runs that were killed after `timeout_s`."]
    dropped: Annotated[int, "Events for which it did not run, because too many were waiting."]
    last_failure: Annotated[str, "What went wrong in the last run; empty if it succeeded."]


class WatchdogStatus(TypedDict):
    """The hardware watchdog."""

    device: Annotated[str, "`[watchdog] device`."]
    timeout_s: Annotated[float, "The timeout that the hardware has taken."]
    armed: Annotated[bool, "True while its timer runs."]
    problem: Annotated[ProblemStatus | None, "Why it is unusable, or why a reset is due."]


class EventCounts(TypedDict):
    """The counters of events since the daemon started."""

    last_number: Annotated[int, "The number of the newest event."]
    info: Annotated[int, "Events of this severity."]
    warning: Annotated[int, "Events of this severity."]
    error: Annotated[int, "Events of this severity."]
    suppressed: Annotated[int, "Events that the rate limit suppressed."]
    unstored: Annotated[int, "Events that could not be stored on disk."]
    log_lines_dropped: NotRequired[Annotated[int, "Log lines that could not be written."]]
    followers: Annotated[int, "Clients that follow the events now."]
    followers_dropped: Annotated[int, "Followers whose stream ended because they were too slow."]


class ChangeStatus(TypedDict):
    """A key or table in which the files differ from the running configuration."""

    key: Annotated[Word, "Its full name, such as `volumes.r0.cache`."]
    volume: Annotated[str, "The volume that it belongs to, or empty."]
    effect: Annotated[str, "When it takes effect: `live`, `volume-restart` or `grow`."]
    old: Annotated[str, "The running value as text; empty for none."]
    new: Annotated[str, "The value in the files as text; empty for none."]
    next: Annotated[str, "What makes it take effect; empty if the reload does."]
    next_steps: NotRequired[_Steps]


class ConfigStatus(TypedDict):
    """The configuration in use."""

    file: Annotated[str, "The main file."]
    loaded_s: Annotated[float, "The time of the start or of the last reload that succeeded."]
    failure: Annotated[ErrorStatus | None, "Why the last reload failed; null if it did not."]
    pending: Annotated[list[ChangeStatus], "The reloaded changes that are not in effect yet."]


class ReloadResult(TypedDict):
    """The plan of a reload: the result of `POST /v1/config/reload`."""

    file: Annotated[str, "The main file."]
    dry_run: Annotated[bool, "True if the plan was not applied."]
    added: Annotated[list[str], "The volumes that are added."]
    removed: Annotated[list[str], "The volumes that are removed."]
    reopened: Annotated[list[str], "The changed volumes that were not open, and are tried again."]
    changes: Annotated[list[ChangeStatus], "The changes that take effect now."]
    pending: Annotated[list[ChangeStatus], "The changes that wait for an operator."]
    notes: Annotated[list[str], "Remarks, such as why an added volume is not open."]


class ListedDisk(TypedDict):
    """A directory for backings on a node."""

    path: Annotated[str, "The directory."]
    state: Annotated[Word, "`ok`, `unmarked`, `foreign`, `read-only`, `failed` or `unlisted`."]
    drained: Annotated[bool, "True after `replctl disk drain`."]
    room_bytes: Annotated[int, "The largest new replica that it takes."]
    promised_bytes: NotRequired[
        Annotated[int, "The sum of the sizes of its filesystem's replicas."]
    ]
    capacity_bytes: NotRequired[Annotated[int, "What those replicas can really take together."]]
    free_bytes: NotRequired[
        Annotated[int | None, "Its filesystem's free space; null up to release 0.5."]
    ]
    total_bytes: NotRequired[Annotated[int | None, "Its filesystem's size; null likewise."]]
    overcommit: NotRequired[Annotated[float, "The `[cluster] overcommit` that is in effect."]]
    reserve_bytes: NotRequired[Annotated[int, "What `replctl disk release` would free."]]
    warning: NotRequired[Annotated[ProblemStatus | None, "Set if it fills up, for example."]]
    replicas: Annotated[int, "The number of its replicas."]
    why: Annotated[str, "Why it needs attention; empty if it does not."]
    next: Annotated[str, "What to run or do next."]
    next_steps: NotRequired[_Steps]


class ListedNode(TypedDict):
    """A node of the cluster."""

    name: Annotated[Word, "The node's name."]
    address: Annotated[str, "Where its peers connect."]
    addresses: NotRequired[Annotated[list[str], "All its addresses, in order of preference."]]
    zone: Annotated[str, "Its `[cluster] zone`; empty without one."]
    state: Annotated[Word, "`active`, `drained`, `evacuated` or `removed`."]
    up: Annotated[bool, "False once its heartbeat has not changed for 10 s."]
    answers_at: NotRequired[Annotated[str, "If it is not `up`: an address that still answers."]]
    down_since_s: NotRequired[
        Annotated[int | None, "While it is down: its last heartbeat, by its own clock, if known."]
    ]
    is_confirmed: NotRequired[
        Annotated[bool, "True if its heartbeat was seen to change within 6 s. Else it is unknown."]
    ]
    version: Annotated[str, "Its daemon's version."]
    feature_level: NotRequired[Annotated[int, "0 up to release 0.4, and higher for later ones."]]
    room_bytes: Annotated[int, "The largest new replica that fits, if all files fill up."]
    used_bytes: NotRequired[Annotated[int | None, "What its replicas take; null if unknown."]]
    promised_bytes: NotRequired[Annotated[int, "The sum of the sizes of its replicas in files."]]
    free_bytes: NotRequired[
        Annotated[int | None, "The free space of its usable disks; null up to release 0.5."]
    ]
    overcommit: NotRequired[Annotated[float, "The highest ratio that is in effect on its disks."]]
    disks: NotRequired[Annotated[list[ListedDisk], "Its disks, as it has last reported them."]]
    keep_deleted_s: NotRequired[Annotated[int | None, "Its `keep_deleted`; null for release 0.3."]]
    replicas: Annotated[int, "The number of its replicas."]
    primaries: Annotated[int, "The number of volumes that it serves."]
    problem: NotRequired[Annotated[ProblemStatus | None, "Its worst finding apart from volumes."]]


class ListedMove(TypedDict):
    """A pending move of a replica."""

    leaving: Annotated[Word, "The node that the replica moves away from."]
    to: Annotated[Word, "The node that gets one."]
    is_replacement: Annotated[bool, "True if the old replica is dead or has failed."]


class ListedReplicas(TypedDict):
    """The replicas of a volume that has three."""

    wanted: Annotated[int, "How many it is to have: 3, or 2 while it shrinks."]
    in_sync: Annotated[
        list[str], "The nodes that the primary reports in sync; empty without a current report."
    ]
    follower: Annotated[str, "The node of the third replica while writes wait for it, or empty."]
    change: Annotated[ReplicaChange | None, "Null unless a replica is added, removed or replaced."]


class ListedStandby(TypedDict):
    """What a standby follows, as its primary has last recorded it in the catalogue."""

    store: Annotated[str, "The store, as the arguments of `replctl backup` name it."]
    source: Annotated[str, "The volume whose backups it applies."]
    line: Annotated[str, "The fork that it follows."]
    every_s: Annotated[int, "How often the primary looks for a new backup."]


class ListedPvc(TypedDict):
    """The PersistentVolumeClaim for which a volume was made."""

    namespace: Annotated[str, "Its namespace."]
    name: Annotated[str, "Its name."]
    use: Annotated[Word, "`ext4`, `xfs` or `block`."]
    access_mode: Annotated[Word, "`ReadWriteOnce` or `ReadWriteOncePod`."]


class ListedLack(TypedDict):
    """Something that a volume needs, and that is out of service."""

    kind: Annotated[
        Word, "`replica` or only the `report` of a silent node, a replica's `disk`, or a `voter`."
    ]
    node: Annotated[str, "The node; empty for a voter."]
    path: Annotated[str, "The disk; else empty."]


class ListedVolume(TypedDict):
    """A volume of the cluster. It also has `settings`, the keys that `replctl set` has given it.

    One of the catalogue has `backings` too, the path of the replica on each node.
    """

    name: Annotated[Word, "The volume's name."]
    id: Annotated[str | None, "Its entry's id; null for a volume of the nodes' files."]
    size_bytes: Annotated[int, "Its size."]
    nodes: Annotated[list[str], "The nodes of its replicas."]
    usage: NotRequired[
        Annotated[
            dict[str, UsageStatus | None],
            "By node, also the target of a move: the replica's space, or null if it is unknown.",
        ]
    ]
    primary: Annotated[str | None, "The node that serves it."]
    holder: Annotated[str | None, "The node that has it attached."]
    second_holder: NotRequired[Annotated[str | None, "The newer of two holders in a migration."]]
    is_redundant: NotRequired[
        Annotated[bool, "The primary and the secondary report it in sync and undamaged."]
    ]
    in_sync: Annotated[bool, "True while all its replicas have every write."]
    replicas: NotRequired[Annotated[ListedReplicas | None, "Null without a third replica."]]
    level: Annotated[Word, "`ok`, `degraded` or `critical`."]
    why: Annotated[str, "Why it needs attention; empty if it does not."]
    next: Annotated[str, "What to run or do next, if that is known."]
    next_steps: NotRequired[_Steps]
    lacks: NotRequired[Annotated[list[ListedLack], "The outages that affect it while it serves."]]
    is_due_to_lacks: NotRequired[Annotated[bool, "True if `why` only follows from `lacks`."]]
    other_problem: NotRequired[
        Annotated[ProblemStatus | None, "In that case: a finding with another cause, if any."]
    ]
    percent: Annotated[int | None, "The progress of a resync or a move."]
    is_creating: Annotated[bool, "True until its creation has finished."]
    awaited_backup: NotRequired[
        Annotated[str, "The id of the backup that `restore --if-lost` is to write; may be empty."]
    ]
    recovery: NotRequired[Annotated[RecoveryStatus | None, "Null unless it needs a recovery."]]
    filesystem: Annotated[str, "The `--mkfs` with which it was created; may be empty."]
    source: Annotated[str, "The `--from` with which it was created; may be empty."]
    move: Annotated[ListedMove | None, "Null unless a replica moves."]
    pvc: NotRequired[Annotated[ListedPvc | None, "Its claim in Kubernetes, if it has one."]]
    owner: NotRequired[Annotated[str, "The label by which Proxmox knows it; may be empty."]]
    group: NotRequired[Annotated[GroupStatus | None, "Null unless it is one of a group."]]
    standby: NotRequired[Annotated[ListedStandby | None, "Null unless it is a standby."]]
    volume_ids: NotRequired[
        Annotated[list[str], "Its `volume_id`, after those from before each restore of its loss."]
    ]
    retired_ids: NotRequired[
        Annotated[list[str], "The `copy_id` of each former replica that is not put away yet."]
    ]


class ListedKept(TypedDict):
    """A replica in a node's wastebasket."""

    name: Annotated[Word, "The name that its volume had."]
    id: Annotated[str, "The id of that volume. All its copies share it."]
    copy_id: NotRequired[Annotated[str, "The id of this copy, which `list --deleted` shows."]]
    pvc: NotRequired[Annotated[ListedPvc | None, "Its claim in Kubernetes, if it has one."]]
    owner: NotRequired[Annotated[str, "The owner's label of that volume; may be empty."]]
    node: Annotated[Word, "The node that keeps it."]
    up: Annotated[bool, "False if that node is down, so that this is its last report."]
    cause: Annotated[Word, "`deleted`, `retired` by a move or a rebuild, or `found`."]
    data: Annotated[Word, "`current`, `older`, `unknown`, `incomplete` or `missing`."]
    backing: Annotated[str, "Its file or device."]
    size_bytes: Annotated[int, "The volume's size."]
    used_bytes: Annotated[int, "The space that it takes, with its snapshots."]
    snapshots: Annotated[int, "The number of its snapshots."]
    since_s: Annotated[int, "When it was moved to the wastebasket."]
    until_s: Annotated[int | None, "When it is erased, at the earliest; null if it stays."]
    why: Annotated[str, "Why it stays; empty if it does not."]
    next: Annotated[str, "What to do about that."]
    next_steps: NotRequired[_Steps]


class ListedStray(TypedDict):
    """A volume that the cluster has forgotten, but that an old copy of the catalogue lists."""

    name: Annotated[Word, "The name that it had."]
    id: Annotated[str, "Its id."]
    nodes: Annotated[list[str], "The nodes that had its replicas."]
    why: Annotated[str, "What that means."]
    next: Annotated[str, "The commands that take it back, and that delete it."]
    next_steps: NotRequired[_Steps]


class ClusterFinding(FindingStatus):
    """One thing that is wrong in the cluster."""

    subject: Annotated[str, "The name of its volume or machine; may be empty."]
    follows_from: Annotated[
        list[int], "The indexes of the findings that cause it; empty if it has its own cause."
    ]


class ClusterMessage(TypedDict):
    """One cause with all that follows from it, as `replctl list` prints it."""

    level: Annotated[Word, "`degraded` or `critical`; `ok` for a note."]
    sentence: Annotated[str, "What is wrong, and what follows from that."]
    why: Annotated[str, "More about the cause; may be empty."]
    next: Annotated[str, "What to run or do next; may be empty."]
    next_steps: NotRequired[_Steps]
    machines: Annotated[list[str], "The machines that it is about."]
    volumes: Annotated[list[str], "The volumes whose findings it stands for."]
    is_in_headline: Annotated[bool, "True if the cluster's verdict already contains `sentence`."]


class ListedDeletion(TypedDict):
    """A deleted volume that the catalogue still records, whether or not a node keeps a copy."""

    name: Annotated[Word, "The volume's last name."]
    id: Annotated[str, "The volume's id."]
    since_s: Annotated[int, "When it was deleted, in seconds since the epoch."]


class ClusterStatus(TypedDict):
    """The cluster: the result of `GET /v1/cluster`."""

    node: Annotated[Word, "The node that answers."]
    stale: Annotated[str, "Why etcd could not be read; empty if it could."]
    nodes: Annotated[list[ListedNode], "The nodes, by name."]
    volumes: Annotated[list[ListedVolume], "The volumes, those that need attention first."]
    deleted: NotRequired[Annotated[list[ListedKept], "What the nodes' wastebaskets hold."]]
    deletions: NotRequired[Annotated[list[ListedDeletion], "The deleted volumes, by name."]]
    strays: NotRequired[Annotated[list[ListedStray], "The stray entries, by name."]]
    voters: NotRequired[Annotated[list[VoterStatus], "The voters, as `node` sees them."]]
    default_replicas: NotRequired[Annotated[int, "The `[cluster] replicas` of `node`."]]
    findings: NotRequired[Annotated[list[ClusterFinding], "Every finding, the worst first."]]
    messages: NotRequired[Annotated[list[ClusterMessage], "The findings, folded by their causes."]]


class HoldStatus(TypedDict):
    """A device on this node that holds a volume over the network."""

    volume: Annotated[Word, "The volume's name."]
    device: Annotated[str, "The device's path."]
    frozen: Annotated[str, "Why its requests wait or fail; empty if they do not."]


class PendingReleaseStatus(TypedDict):
    """A hold of this node that its daemon will end as soon as it can."""

    volume: Annotated[Word, "The volume's name."]
    volume_id: Annotated[str, "The volume's `volume_id`."]
    number: Annotated[int, "The number of the hold."]
    why: Annotated[str, "What the release waits for."]


class SnapshotDeviceStatus(TypedDict):
    """A read-only device of a snapshot on this node."""

    volume: Annotated[Word, "The volume's name."]
    snapshot: Annotated[Word, "The snapshot's name."]
    device: Annotated[str, "The device's path."]
    frozen: Annotated[str, "Why its reads wait or fail; empty if they do not."]


class NodeClusterStatus(TypedDict):
    """This node in the cluster's catalogue."""

    state: Annotated[Word, "`active`, `drained`, `evacuated` or `removed`."]
    problems: Annotated[list[ProblemStatus], "Why it lags behind the catalogue, or cannot rebuild."]
    holds: NotRequired[Annotated[list[HoldStatus], "The volumes that it has attached as holder."]]
    disks: NotRequired[Annotated[list[ListedDisk], "Its disks."]]


class NodeStatus(TypedDict):
    """The node: the result of `GET /v1/status`."""

    node: Annotated[Word, "The node's name."]
    version: Annotated[Word, "The daemon's version."]
    build: Annotated[Word, "`compiled` with the C modules, or `interpreted` without them."]
    nbd: Annotated[NodeNbdStatus, "The NBD listener."]
    listeners: Annotated[list[ListenerStatus], "The TCP listeners."]
    paths: NotRequired[Annotated[list[PathStatus], "For the nodes with several addresses."]]
    config: NotRequired[Annotated[ConfigStatus, "The configuration in use."]]
    uptime_s: Annotated[float, "How long the daemon has run."]
    events: Annotated[EventCounts, "The counters of events."]
    volumes: Annotated[list[VolumeStatus], "The configured volumes."]
    pending_releases: NotRequired[
        Annotated[list[PendingReleaseStatus], "The releases that could not finish yet."]
    ]
    snapshot_devices: NotRequired[
        Annotated[list[SnapshotDeviceStatus], "The snapshots that are attached on this node."]
    ]
    missing_volumes: NotRequired[
        Annotated[list[ProblemStatus], "One for each peer that dials for volumes that it lacks."]
    ]
    strangers: NotRequired[
        Annotated[list[ProblemStatus], "One for each machine that wrongly has a node's identity."]
    ]
    held_back: NotRequired[
        Annotated[ProblemStatus, "Why the daemon runs nothing: this machine may not be the node."]
    ]
    certificates: NotRequired[Annotated[list[CertificateStatus], "The certificates in use."]]
    voters: NotRequired[Annotated[list[VoterStatus], "With the engine `etcd`: its voters."]]
    cluster: NotRequired[Annotated[NodeClusterStatus, "With a `[cluster]` table."]]
    hook: NotRequired[Annotated[HookStatus | None, "Null without a `[hook]` table."]]
    watchdog: NotRequired[Annotated[WatchdogStatus | None, "Null without a `[watchdog]` table."]]
    health: NotRequired[Annotated[HealthStatus, "The worst health of its volumes and listeners."]]
    findings: NotRequired[Annotated[list[FindingStatus], "What is wrong apart from the volumes."]]


Status = TypeVar("Status")


def conform(schema: type[Status], fields: object) -> Status:
    """Return a copy of a JSON object that fits `schema`, whichever release has sent it.

    Unknown fields, values of another type, and negative or infinite numbers are left out. A
    required field that is then missing is null, zero, false, empty or `UNKNOWN`.
    """
    return LENIENT.read(schema, fields if isinstance(fields, dict) else {}, "status")
