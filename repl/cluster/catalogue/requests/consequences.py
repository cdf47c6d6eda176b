"""Which volumes, replicas, snapshots and backups a request would destroy.

`of` is the one function that works this out, from the request and from what the nodes have just
answered. A node that has not answered is named as unknown, and is never taken for empty.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, assert_never

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, KeptReport
from repl.cluster.catalogue.model.wastebasket import heirs_of, order_for
from repl.cluster.catalogue.placement import placement, third_replica
from repl.cluster.catalogue.requests import expiry
from repl.cluster.catalogue.requests.answers import Answers, reports_in, use_on
from repl.cluster.catalogue.requests.preview import (
    BRIEF_ROWS,
    LostBackup,
    LostReplica,
    LostSnapshot,
    LostVolume,
    Overwritten,
    Preview,
    Unknown,
    Use,
    describe,
)
from repl.config import snapshots as schedules
from repl.config.retention import GRACE_S
from repl.config.settings import VolumeSettings
from repl.config.snapshots import surplus
from repl.messages.errors import NotConfirmed, Refused
from repl.messages.steps import Advice, Step, Steps
from repl.messages.units import describe_duration

#: A node's result of the command `snapshots`, and one snapshot in it.
Listing = Mapping[str, Any]
Snapshot = Mapping[str, Any]
#: The kind of a snapshot that exists only while a backup reads it.
_FOR_BACKUP: Final = "backup"


@dataclass(frozen=True, slots=True)
class Seen:
    """What the nodes of one volume have just answered."""

    #: By node that was asked: its snapshots, or None if it has not listed them.
    listings: Mapping[str, Listing | None] = field(default_factory=dict)
    #: By node that was asked: what uses the volume there, "" for nothing, None without an answer.
    uses: Mapping[str, str | None] = field(default_factory=dict)
    #: When they were asked. With 0, a preview lacks the deletions that future snapshots cause.
    at_s: int = 0
    #: By node that has answered: how many undo versions its replica has.
    undo_versions: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a volume, or purge one that is deleted already."""

    view: ClusterView
    volume: VolumeEntry
    is_purge: bool


@dataclass(frozen=True, slots=True)
class EraseFormer:
    """Erase some former replicas of a volume, and leave the volume itself alone."""

    name: str
    #: Those in a wastebasket, each with its node.
    kept: Sequence[tuple[str, KeptReport]]
    #: Those that their node has not put into its wastebasket yet.
    retired: Sequence[PlacedReplica] = ()


@dataclass(frozen=True, slots=True)
class ChangeSettings:
    """Give a volume other settings."""

    old: VolumeEntry
    new: VolumeEntry
    #: What the store has said, if the change weakens the backups' `keep`.
    backups: expiry.Forecast | None = None
    #: The replica that leaves, if the volume goes from three replicas to two.
    shrink: MoveReplica | None = None
    #: The nodes whose release does not move the snapshots to a new `snapshot_dir`.
    older_nodes: tuple[str, ...] = ()

    @classmethod
    def seen_in(
        cls,
        view: ClusterView,
        old: VolumeEntry,
        new: VolumeEntry,
        backups: expiry.Forecast | None = None,
    ) -> ChangeSettings:
        """Return the change with what the view says of the nodes' releases."""
        return cls(old, new, backups, older_nodes=tuple(view.lacking_snapshot_moves(old.nodes)))

    @property
    def nodes_losing_snapshots(self) -> tuple[str, ...]:
        """Those that would look for their snapshots in a new `snapshot_dir`, and find none."""
        is_moved = keys.parsed(self.old).snapshot_dir != keys.parsed(self.new).snapshot_dir
        return self.older_nodes if is_moved else ()


@dataclass(frozen=True, slots=True)
class MoveReplica:
    """Take a volume's replica from the node `leaving`, by a move, a drain or `replicas=2`."""

    view: ClusterView
    volume: VolumeEntry
    leaving: str
    #: The new replica is built on the same node, so the old one goes first.
    is_in_place: bool

    @property
    def staying(self) -> tuple[str, ...]:
        """The one or two nodes that keep their replicas."""
        return self.volume.nodes_without(self.leaving)


@dataclass(frozen=True, slots=True)
class CancelMove:
    """End a move to another node, and give up the replica that it has begun."""

    view: ClusterView
    volume: VolumeEntry


@dataclass(frozen=True, slots=True)
class Untouched:
    """Leave a volume's replicas alone, as a switch of its primary does."""

    name: str


@dataclass(frozen=True, slots=True)
class Overwrite:
    """Roll a volume back, or restore a backup onto it."""

    data: Overwritten
    #: The snapshots that the restore deletes when it ends.
    leftovers: Sequence[Snapshot] = ()
    is_undoable: bool = True


@dataclass(frozen=True, slots=True)
class RestoreLost:
    """Give a volume whose data is lost the replicas of `new`, to restore a backup onto them."""

    view: ClusterView
    old: VolumeEntry
    new: VolumeEntry


@dataclass(frozen=True, slots=True)
class Prune:
    """Delete backups from a store."""

    backups: Sequence[LostBackup]


Request = (
    Delete
    | EraseFormer
    | ChangeSettings
    | MoveReplica
    | CancelMove
    | Untouched
    | Overwrite
    | RestoreLost
    | Prune
)


def of(request: Request, seen: Seen) -> Preview:
    """Return what a request would destroy, and whether its volume is in use.

    A drain is one request for each volume. Add their results.
    """
    match request:
        case Delete():
            return _of_deletion(request, seen) + _of_answers(request.volume.name, seen)
        case EraseFormer():
            return _of_erasure(request) + _of_answers(request.name, seen)
        case ChangeSettings():
            backups = expiry.preview(request.old, request.new, request.backups)
            shrink = _of_move(request.shrink, seen) if request.shrink else Preview()
            lost = _of_settings(request, seen) + backups + shrink
            return lost + _of_answers(request.old.name, seen)
        case MoveReplica():
            return _of_move(request, seen) + _of_answers(request.volume.name, seen)
        case CancelMove():
            return _of_cancellation(request) + _of_answers(request.volume.name, seen)
        case Untouched():
            return _of_answers(request.name, seen)
        case Overwrite():
            return _of_overwrite(request) + _of_answers(request.data.volume, seen)
        case RestoreLost():
            return _of_lost_volume(request) + _of_answers(request.old.name, seen)
        case Prune():
            return Preview(backups=tuple(request.backups))
        case _:
            assert_never(request)


def uses_in(answers: Answers) -> dict[str, str | None]:
    """Return `Seen.uses` for these answers."""
    uses: dict[str, str | None] = dict.fromkeys(answers)
    for node, answer in answers.items():
        if answer is not None:
            use = use_on(node, answer, answer.report.name if answer.report else "")
            uses[node] = use.how if use else ""
    return uses


def _of_answers(name: str, seen: Seen) -> Preview:
    """Return whether the volume is in use, and which nodes have not answered."""
    in_use = tuple(Use(name, node, how) for node, how in seen.uses.items() if how)
    is_unused = set(seen.uses.values()) == {""}
    asked = (*seen.uses.items(), *seen.listings.items())
    silent = sorted({node for node, answer in asked if answer is None})
    return Preview(
        in_use=in_use,
        unused=(name,) if is_unused else (),
        unknown=tuple(Unknown(name, node) for node in silent),
    )


# Snapshots.


def _held_on(node: str, seen: Seen) -> list[Snapshot]:
    """Return the snapshots that a node says it holds. Its listing also names its peer's."""
    listing = seen.listings.get(node)
    return [each for each in listing["snapshots"] if node in each["nodes"]] if listing else []


def _lost_snapshots(
    name: str, dropped: Mapping[str, Iterable[Snapshot]], seen: Seen
) -> tuple[LostSnapshot, ...]:
    """Return one row for each snapshot in `dropped`, which has the copies that go by node."""
    names: dict[str, str] = {}
    losers: dict[str, list[str]] = {}
    for node, snapshots in dropped.items():
        for each in snapshots:
            names[each["id"]] = each["name"]
            losers.setdefault(each["id"], []).append(node)
    held = {node: {each["id"] for each in _held_on(node, seen)} for node in seen.listings}
    rows = []
    for snapshot_id, nodes in losers.items():
        keepers = [node for node in held if snapshot_id in held[node] and node not in nodes]
        rows.append(
            LostSnapshot(name, names[snapshot_id], snapshot_id, tuple(nodes), tuple(keepers))
        )
    return tuple(rows)


# Deletions.


def _kept_s(view: ClusterView, node: str) -> int:
    """Return for how long a node keeps a replica in its wastebasket."""
    report = view.reports.get(node)
    return (report.keep_s or 0) if report else 0


def _former(node: str, report: KeptReport, kept_s: int) -> LostReplica:
    kept = report.kept
    return LostReplica(
        kept.name, node, kept.backing, kept_s, True, report.snapshots, report.undo_versions
    )


def _of_deletion(request: Delete, seen: Seen) -> Preview:
    view = request.view
    volume = request.volume
    if volume.is_deleted and not request.is_purge:
        return Preview()

    def kept_s(node: str) -> int:
        return 0 if request.is_purge else _kept_s(view, node)

    # The former replicas count too: until the deletion, they expire only if nothing needs them.
    former = [
        _former(node, each, kept_s(node))
        for node in view.keepers()
        for each in view.reports[node].wastebasket
        if each.kept.entry_id == volume.id
    ]
    put_away = {(each.node, each.backing) for each in former}
    replicas = []
    for each in volume.named_replicas:
        # A tombstone goes on naming the replicas that their nodes have erased.
        is_gone = volume.is_deleted and view.is_up(each.node)
        is_gone = is_gone and view.report_of(volume.name, each) is None
        if not is_gone and (each.node, each.backing) not in put_away:
            is_former = volume.is_deleted or each not in volume.placed
            lost = LostReplica(volume.name, each.node, each.backing, kept_s(each.node), is_former)
            undo_versions = 0 if is_former else seen.undo_versions.get(each.node, 0)
            replicas.append(replace(lost, undo_versions=undo_versions))
    held = {node: _held_on(node, seen) for node in seen.listings}
    return Preview(
        volumes=(LostVolume(volume.name, f"{volume.id:016x}"),),
        replicas=(*replicas, *former, *_left_by_undelete(view, volume)),
        snapshots=_lost_snapshots(volume.name, held, seen),
    )


def _left_by_undelete(view: ClusterView, volume: VolumeEntry) -> list[LostReplica]:
    """Return the copies from before an undelete that expire once its volume is deleted.

    Until then they stay if that volume lacks some of their data. A purge does not erase them.
    """
    return [
        _former(node, each, _kept_s(view, node))
        for node in view.keepers()
        for each in view.reports[node].wastebasket
        if order_for(each.kept, view.catalogue) is not None
        and any(heir.id == volume.id for heir in heirs_of(each.kept, view.catalogue))
    ]


def _of_erasure(request: EraseFormer) -> Preview:
    replicas = [_former(node, each, 0) for node, each in request.kept]
    put_away = {(each.node, each.backing) for each in replicas}
    replicas += [
        LostReplica(request.name, each.node, each.backing, 0, is_former=True)
        for each in request.retired
        if (each.node, each.backing) not in put_away
    ]
    return Preview(replicas=tuple(replicas), notes=(f"All other copies of {request.name} stay.",))


# Settings.


def _limit_bytes(settings: VolumeSettings, size_bytes: int) -> int:
    return schedules.limit_bytes(settings.snapshot_bytes_max, size_bytes)


def may_drop_snapshots(change: ChangeSettings) -> bool:
    """Return whether the change lowers a limit or a count, or leaves a node's snapshots behind."""
    old = change.old
    new = change.new
    before = keys.parsed(old)
    after = keys.parsed(new)
    return (
        _limit_bytes(after, new.size_bytes) < _limit_bytes(before, old.size_bytes)
        or schedules.is_weaker(after.snapshots, before.snapshots)
        or bool(change.nodes_losing_snapshots)
    )


def _dropped_on(node: str, change: ChangeSettings, seen: Seen) -> Iterator[Snapshot]:
    if (listing := seen.listings.get(node)) is None:
        return
    before = keys.parsed(change.old)
    after = keys.parsed(change.new)
    listed = listing["snapshots"]
    expired = set(surplus(after.snapshots, listed)) - set(surplus(before.snapshots, listed))
    limit_bytes = _limit_bytes(after, change.new.size_bytes)
    held = _held_on(node, seen)
    displaced = schedules.displaced(held, listing["summary"]["used_bytes"], limit_bytes)
    for each in held:
        is_displaced = each["name"] in displaced or node in change.nodes_losing_snapshots
        if is_displaced or each["name"] in expired:
            yield each


def _dropped_later(change: ChangeSettings, seen: Seen) -> list[LostSnapshot]:
    """Return the snapshots that the new schedule's future ones push out sooner."""
    before = keys.parsed(change.old).snapshots
    after = keys.parsed(change.new).snapshots
    waits_s: dict[str, int] = {}
    dropped = {}
    for node in change.old.nodes:
        if seen.at_s and (listing := seen.listings.get(node)):
            sooner = schedules.sooner(before, after, listing["snapshots"], seen.at_s)
            dropped[node] = [each for each in _held_on(node, seen) if each["name"] in sooner]
            waits_s |= sooner
    return [
        replace(each, deleted_at_s=waits_s[each.name] and seen.at_s + waits_s[each.name])
        for each in _lost_snapshots(change.old.name, dropped, seen)
    ]


def _of_settings(change: ChangeSettings, seen: Seen) -> Preview:
    if not may_drop_snapshots(change):
        return Preview()
    dropped = {node: _dropped_on(node, change, seen) for node in change.old.nodes}
    notes = [
        f"Upgrade {node} first. Its release does not move the snapshots to a new snapshot_dir."
        for node in change.nodes_losing_snapshots
    ]
    at_once = _lost_snapshots(change.old.name, dropped, seen)
    gone = {each.id for each in at_once if not each.remains_on}
    later = [each for each in _dropped_later(change, seen) if each.id not in gone]
    return Preview(snapshots=(*at_once, *later), notes=tuple(notes))


def require_harmless(change: ChangeSettings, seen: Seen) -> None:
    """Raise NotConfirmed if the change drops snapshots within a day, or if that is not known."""
    if not may_drop_snapshots(change):
        return
    name = change.old.name
    # The entry may have changed since the nodes were asked.
    listings = {node: seen.listings.get(node) for node in change.old.nodes}
    preview = of(change, replace(seen, listings=listings))
    is_soon = any(each.deleted_at_s < seen.at_s + GRACE_S for each in preview.snapshots)
    if is_soon or preview.unknown:
        raise NotConfirmed(
            f"Not done: this change of {name} can delete snapshots.",
            describe(preview),
            Advice(
                Step("check the values and their units", f"replctl snapshot list {name}"),
                Step(
                    f"if you mean it, repeat the command with --confirm {name}",
                    loses="those snapshots",
                ),
            ),
            code="SNAPSHOTS_AT_STAKE",
        )


def notes_on_snapshots(change: ChangeSettings, seen: Seen) -> list[str]:
    """Return what a change that needed no confirmation says about the snapshots."""
    later = _dropped_later(change, seen)
    if not later:
        return []
    names = ", ".join(each.name for each in later[:BRIEF_ROWS])
    more = f" and {len(later) - BRIEF_ROWS} more" if len(later) > BRIEF_ROWS else ""
    wait = describe_duration(max(min(each.deleted_at_s for each in later) - seen.at_s, 0))
    return [f"The new schedule deletes these snapshots sooner, the first in {wait}: {names}{more}."]


# Moves and drains.


def move_in(view: ClusterView, volume: VolumeEntry) -> MoveReplica | CancelMove | None:
    """Return what an entry says of a move; None if all its replicas stay."""
    if (move := volume.move or volume.relocation) is None:
        return None
    if move.is_cancelled:
        return CancelMove(view, volume)
    return MoveReplica(view, volume, move.leaving, is_in_place=volume.relocation is not None)


def shrink_in(view: ClusterView, volume: VolumeEntry) -> MoveReplica | None:
    """Return the removal that an entry's change to two replicas means; None without that change.

    The primary chooses the replica. While no node serves, assume the last one.
    """
    if not volume.is_shrinking:
        return None
    leaving = third_replica.surplus(view, volume) or volume.nodes[-1]
    return MoveReplica(view, volume, leaving, is_in_place=False)


def moves_from(view: ClusterView, node: str, path: str = "") -> list[MoveReplica | CancelMove]:
    """Return the moves that empty a node, or its disk at `path`. `view` must have the drain."""
    moves: list[MoveReplica | CancelMove] = []
    for volume in view.catalogue.live:
        replica = volume.replica_on(node)
        if replica is None or path not in ("", replica.folder):
            continue
        if replica in volume.replicas:
            is_in_place = _is_built_in_place(view, volume, replica)
            moves.append(MoveReplica(view, volume, node, is_in_place))
        else:
            moves.append(CancelMove(view, volume))
    return moves


def _is_built_in_place(view: ClusterView, volume: VolumeEntry, replica: PlacedReplica) -> bool:
    if (running := volume.move or volume.relocation) and running.leaving == replica.node:
        return volume.relocation is not None
    drain = view.drain_of(replica.node, replica.folder)
    if drain is None or not drain.is_in_place:
        return False
    return bool(placement.disk_in_place(view, volume, replica))


def waits_for_snapshots(move: MoveReplica) -> bool:
    """Return whether the old replica stays until the new one has every snapshot.

    That holds for a pair's move to another node, unless the primary replaces a peer that is not in
    sync. Of three replicas, the leaving one is dropped before the new one is filled.
    """
    if move.is_in_place or move.volume.has_three:
        return False
    staying = move.volume.replica_on(move.staying[0])
    assert staying is not None
    report = move.view.report_of(move.volume.name, staying)
    return report is None or report.is_in_sync or not report.is_serving


def _is_suspect(snapshot: Snapshot) -> bool:
    return bool(snapshot["damaged"] or snapshot.get("doubted"))


def _only_copies(move: MoveReplica, seen: Seen) -> Iterator[Snapshot]:
    """Yield the snapshots of which the leaving node has the only copy, or the only good one."""
    for each in _held_on(move.leaving, seen):
        is_accounted_for = any(_accounts_for(move, node, each, seen) for node in move.staying)
        if each["kind"] != _FOR_BACKUP and not is_accounted_for:
            yield each


def _accounts_for(move: MoveReplica, node: str, snapshot: Snapshot, seen: Seen) -> bool:
    """Return whether a node has as good a copy of another's snapshot, or has deleted it."""
    listing = seen.listings.get(node)
    if listing is None:  # the other node has heard this from that one, if they are connected
        return node in snapshot["nodes"]
    if snapshot["id"] in listing.get("deleted", ()):
        return True
    copies = [each for each in _held_on(node, seen) if each["id"] == snapshot["id"]]
    # Two suspect copies may be bad in different blocks. In other moves, the primary waits for that.
    is_any_enough = _is_suspect(snapshot) and not move.is_in_place
    return any(is_any_enough or not _is_suspect(each) for each in copies)


def _of_move(move: MoveReplica, seen: Seen) -> Preview:
    name = move.volume.name
    replica = move.volume.replica_on(move.leaving)
    assert replica is not None
    leaving = LostReplica(name, move.leaving, replica.backing, _kept_s(move.view, move.leaving))
    replicas = (replace(leaving, undo_versions=seen.undo_versions.get(move.leaving, 0)),)
    only = list(_only_copies(move, seen))
    notes = []
    if replicas[0].undo_versions:
        notes.append(
            f"No other replica gets the undo versions that {move.leaving} has of {name}. "
            f"To see them, run there:  replctl undo list {name}"
        )
    if waits_for_snapshots(move):
        notes += [
            f"The move waits until {move.staying[0]} has a copy of {name}@{each['name']}."
            for each in only
        ]
        return Preview(replicas=replicas, notes=tuple(notes))
    lost = [LostSnapshot(name, each["name"], each["id"], (move.leaving,)) for each in only]
    if move.volume.is_shrinking and not move.volume.excluded:
        notes.append(f"The primary of {name} removes another replica if one fails meanwhile.")
    return Preview(replicas=replicas, snapshots=tuple(lost), notes=tuple(notes))


def _of_cancellation(request: CancelMove) -> Preview:
    assert request.volume.move is not None
    newcomer = request.volume.move.newcomer
    kept_s = _kept_s(request.view, newcomer.node)
    replica = LostReplica(request.volume.name, newcomer.node, newcomer.backing, kept_s)
    note = f"If {newcomer.node} has already joined, the move finishes instead."
    return Preview(replicas=(replica,), notes=(note,))


def require_second_copies(preview: Preview, subject: str) -> None:
    """Raise NotConfirmed if a move, a drain or a shrink would remove the only copy of a snapshot.

    subject: the volume or the node whose name confirms the command.
    """
    if preview.snapshots:
        raise NotConfirmed(
            "Not done: this would remove the only copy of a snapshot.",
            describe(preview),
            Advice(
                Step(
                    "let the other node fetch it first",
                    f"replctl status {preview.snapshots[0].volume}",
                ),
                Step(f"or repeat the command with --confirm {subject}", loses="that snapshot"),
            ),
            code="SNAPSHOTS_AT_STAKE",
        )


def unlisted(moves: Iterable[MoveReplica], preview: Preview) -> list[MoveReplica]:
    """Return the moves whose leaving node has not listed its snapshots, and is not asked again."""
    unknown = (each for each in moves if Unknown(each.volume.name, each.leaving) in preview.unknown)
    return [each for each in unknown if not each.is_in_place]


def require_not_running(
    move: MoveReplica, answers: Answers, preview: Preview, subject: str
) -> None:
    """Raise NotConfirmed if an `unlisted` replica runs, so that it can soon list its snapshots."""
    report = reports_in(answers).get(move.leaving)
    if report is not None and not (report.is_unusable or report.is_stopped):
        look = f"replctl status {move.volume.name}"
        raise NotConfirmed(
            "Not done: this may remove the only copy of a snapshot.",
            describe(preview),
            Advice(
                Step("let that replica open its snapshots first", look, node=move.leaving),
                Step(f"or repeat the command with --confirm {subject}", loses="such a snapshot"),
            ),
            code="SNAPSHOTS_AT_STAKE",
        )


def require_relocatable(view: ClusterView, volume: VolumeEntry, seen: Seen) -> None:
    """Raise Refused if giving up the replica now would lose a snapshot without a confirmation.

    This is the check at the moment of the removal, which may be hours after the request.
    """
    assert volume.relocation is not None
    name = volume.name
    move = MoveReplica(view, volume, volume.relocation.leaving, is_in_place=True)
    what = f"{name} stays on its disk on {move.leaving}."
    # If the leaving node has no snapshot, it does not matter which ones the others have.
    needed = [move.leaving, *move.staying] if _held_on(move.leaving, seen) else [move.leaving]
    for node in needed:
        if seen.listings.get(node) is None:
            why = f"{node} does not list its snapshots"
            advice: Steps = Step(command=f"replctl status {name}", node=node)
            raise Refused(what, why, advice, code="SNAPSHOTS_AT_STAKE")
    for each in of(move, seen).snapshots:
        if each.id not in volume.expendable_snapshots:
            disk = shlex.quote(volume.relocation.newcomer.folder)
            advice = Advice(
                Step(
                    f"the move continues once {' or '.join(move.staying)} has a good copy",
                    f"replctl status {name}",
                ),
                Step(
                    "or move without it",
                    f"replctl move {name} --from {move.leaving} --to {move.leaving} --disk {disk} "
                    f"--confirm {name}",
                    loses="that snapshot",
                ),
            )
            why = f"no other node has a good copy of the snapshot {each.name}"
            raise Refused(what, why, advice, code="SNAPSHOTS_AT_STAKE")


# Rollbacks and restores.


def rollback_to(volume: str, name: str, listed: Sequence[Snapshot]) -> Overwrite:
    """Return the request of a rollback. Without a name, it abandons one that cannot go on."""
    if not name:
        return Overwrite(Overwritten(volume, "a mixture of two states"), is_undoable=False)
    made_at_s = next((each["made_at_s"] for each in listed if each["name"] == name), 0)
    return Overwrite(Overwritten(volume, f"the snapshot {name}", made_at_s))


def _of_lost_volume(request: RestoreLost) -> Preview:
    name = request.old.name
    reused = {each.id for each in request.new.placed}
    replicas = [
        LostReplica(name, each.node, each.backing, _kept_s(request.view, each.node))
        for each in request.old.placed
        if each.id not in reused
    ]
    note = f"No replica holds the data of {name}. It would get new ones."
    return Preview(replicas=tuple(replicas), notes=(note,))


def _of_overwrite(request: Overwrite) -> Preview:
    name = request.data.volume
    snapshots = [
        LostSnapshot(name, each["name"], each["id"], tuple(each["nodes"]))
        for each in request.leftovers
    ]
    note = f"A new snapshot would keep the present data of {name}."
    if not request.is_undoable:
        note = f"The files on {name} may be damaged afterwards."
    return Preview(snapshots=tuple(snapshots), overwritten=(request.data,), notes=(note,))
