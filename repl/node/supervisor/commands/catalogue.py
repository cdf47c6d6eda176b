"""The commands on the cluster's catalogue. Each writes one entry, then waits for its effect."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final, cast

from repl.api import cluster_commands as commands
from repl.api.binding import Binding, require_meant, require_meant_part
from repl.api.commands import Grow, JsonObject, SnapshotList
from repl.api.schema import ClusterStatus, SnapshotEntry
from repl.api.snapshots import is_only_suspect, require_not_replaced, suspect_refusal
from repl.attach.mount.filesystems import MAKERS
from repl.cluster.catalogue.model import groups, keys, owners
from repl.cluster.catalogue.model.entries import Creation, Deletion, NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.recovery import restored_settings
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import (
    consequences,
    effects,
    expiry,
    group_requests,
    imports,
    orders,
)
from repl.cluster.catalogue.requests.consequences import ChangeSettings, Seen
from repl.cluster.catalogue.requests.effects import Lag
from repl.cluster.catalogue.views import cut_off, overview
from repl.cluster.etcd.voters import Absence, leaving_notes
from repl.config import kinds
from repl.config.constants import NAME_PATTERN
from repl.health import folding
from repl.messages.errors import NoSuchThing, Refused, UsageError
from repl.messages.steps import Advice, Step
from repl.messages.units import format_size
from repl.node.supervisor.catalogue import imports as unfinished
from repl.node.supervisor.catalogue.copy import random_id
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.catalogue.survey import forecast, survey
from repl.node.supervisor.commands import ordering, previews
from repl.node.supervisor.commands.call import Call, handles

#: How long a failed `create` waits for the nodes to remove what they have made.
UNDO_S: Final = 10


async def _ordered(
    participant: Participant,
    command: commands.VolumeOrder,
    decide: Callable[[ClusterView], VolumeEntry],
) -> tuple[VolumeEntry, bool]:
    """Return the entry of an order that may make a volume, and whether it has changed."""
    if command.only_wait:
        return await ordering.target_of(participant, command), False
    ordering.require_name(command.name)
    return await ordering.change(participant, decide)


async def _changed(
    participant: Participant,
    command: commands.VolumeOrder,
    target: VolumeEntry,
    decide: Callable[[ClusterView, VolumeEntry], VolumeEntry],
) -> tuple[VolumeEntry, bool]:
    """Return the entry of an order on a volume that exists, and whether it has changed."""
    if command.only_wait:
        return target, False
    return await ordering.change(participant, _on_current(target, decide))


def _on_current(
    target: VolumeEntry, decide: Callable[[ClusterView, VolumeEntry], VolumeEntry]
) -> Callable[[ClusterView], VolumeEntry]:
    """Return a function that decides on the entry which this very volume has in a view."""
    return lambda view: decide(view, orders.find(view, target.name, target.id))


_ABSENCES: Final = {
    NodeState.DRAINED: Absence.REBOOT,
    NodeState.EVACUATED: Absence.OPEN,
    NodeState.REMOVED: Absence.FOR_GOOD,
}


@handles(commands.ClusterList)
async def list_cluster(call: Call, _command: commands.ClusterList) -> JsonObject:
    cluster = await read_cluster(ordering.participant_of(call, "replctl status"))
    return cluster | {"default_replicas": _default_replicas(call)}


async def read_cluster(participant: Participant) -> JsonObject:
    """Return the whole cluster. Without etcd, `stale` says why it is only what this node knows."""
    stale, _ = await asyncio.gather(participant.copy.try_refresh(), participant.look_again())
    stale = stale or await ordering.await_first_heartbeats(participant)
    found = {"node": participant.node, "stale": stale, "voters": participant.host.voters()}
    found |= overview.of_cluster(
        participant.view_with_own_node() if stale else participant.copy.view()
    )
    if not stale:
        cut_off.amend(found, participant.copy.view(), participant.host.answering())
    return found | folding.to_json(cast(ClusterStatus, found))


@handles(commands.OwnedList)
async def list_owned(call: Call, _command: commands.OwnedList) -> JsonObject:
    participant = ordering.participant_of(call, "replctl status")
    stale = await participant.copy.try_refresh(with_reports=False)
    return {
        "node": participant.node,
        "stale": stale,
        "volumes": owners.listing(participant.copy.catalogue),
    }


@handles(commands.ClusterCreate)
async def create(call: Call, command: commands.ClusterCreate) -> JsonObject:
    _require_catalogue_for_three(call, command.name, command.settings.splitlines())
    participant = ordering.participant_of(call, f"replctl volume create {command.name} --size SIZE")
    if command.image and not command.only_wait:
        await _prepare_import(participant, command)
    snapshot = await _snapshot(participant, command) if command.source else None

    def decide(view: ClusterView) -> VolumeEntry:
        order = replace(_new_volume(command, snapshot), default_replicas=_default_replicas(call))
        if command.image:
            return imports.begin(view, order, command.image, participant.node, random_id)
        return orders.create(view, order, participant.node, random_id)

    silent: set[str] = set()
    if command.allow_degraded and not command.only_wait:
        ordering.require_name(command.name)
        silent = await _silent_nodes(participant, decide)
    uses: dict[int, live.Answers] = {}
    if not command.only_wait and _mounts_others(command):
        view = await participant.copy.settled()
        uses = await _uses_of_added(participant, view, decide(view.with_down(silent)))

    def decide_if_unused(view: ClusterView) -> VolumeEntry:
        planned = decide(view.with_down(silent))
        group_requests.require_unused(view, planned, uses)
        return planned

    entry, is_changed = await _ordered(participant, command, decide_if_unused)

    def lags_of(view: ClusterView) -> list[Lag]:
        current = view.catalogue.current(entry)
        if current.is_deleted:
            return []
        if command.image:  # its caller takes the next step
            current = imports.as_if_finished(current)
        lags = list(effects.of_creation(view, current, allows_degraded=command.allow_degraded))
        return list(filter(ordering.is_stuck, lags)) or lags

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    if lags and ordering.is_stuck(lags[0]):
        await _undo_creation(participant, view.catalogue.current(entry), lags[0])
    view = participant.copy.view()
    notes = [*_notes_on_degraded_start(view, entry), *keys.notes_on_old_nodes(view, entry)]
    return ordering.result(view, entry, lags, is_changed, notes)


def _mounts_others(command: commands.ClusterCreate) -> bool:
    ordering.require_name(command.name)
    settings = keys.edited(command.name, {}, command.settings.splitlines())
    return bool(groups.mounts_of(VolumeEntry(0, command.name, 0, (), settings)))


async def _uses_of_added(
    participant: Participant, view: ClusterView, planned: VolumeEntry
) -> dict[int, live.Answers]:
    """Ask the nodes of each volume that a planned entry begins to mount."""
    added = group_requests.added(view, planned)
    return {each.id: await participant.inquiry.answers(each) for each in added}


async def _prepare_import(participant: Participant, command: commands.ClusterCreate) -> None:
    """Check the request, and remove what an interrupted import has left under that name."""
    ordering.require_name(command.name)
    what = f"Cannot create {command.name}."
    if command.source or not command.image.isprintable():
        raise UsageError(what, "it needs one source with a printable name", "replctl create --help")
    if command.filesystem or command.backings:
        why = "an image gets no new filesystem, and begins in files"
        raise UsageError(what, why, "move it to devices afterwards:  replctl move --help")
    old = (await participant.copy.settled()).catalogue.named(command.name)
    if old is not None and old.awaited_image:
        await unfinished.remove(participant.copy, participant.inquiry, old, is_own=False)
        # Until then, its replicas take the space and the name that the new volume needs.
        await ordering.wait(
            participant, UNDO_S, lambda view: effects.of_deletion(view, view.catalogue.current(old))
        )


def _require_catalogue_for_three(call: Call, name: str, changes: list[str]) -> None:
    """Refuse three replicas on a node without a catalogue, where the usual advice makes a pair."""
    if call.participant is not None or keys.replicas_in(name, changes, 2) != 3:
        return
    engine = call.config.failover.engine
    why = (
        f"only the cluster's catalogue places a third replica, and {call.config.node.name} has none"
    )
    advice = "add a [cluster] table on each node, and restart repld; or keep two replicas"
    if engine != "etcd":
        why = f'three replicas need etcd to decide who serves, but [failover] engine is "{engine}"'
        advice = "keep two replicas; or set up a cluster with etcd:  replctl cluster init --help"
    raise Refused(f"{name} cannot have three replicas.", why, advice, code="NO_CATALOGUE")


def _default_replicas(call: Call) -> int:
    assert call.config.cluster is not None
    return call.config.cluster.replicas


def _notes_on_degraded_start(view: ClusterView, entry: VolumeEntry) -> list[str]:
    name = entry.name
    if entry.lacks_second:
        return [
            f"{name} starts on one replica: if {entry.nodes[0]} loses its disk, it is lost. "
            f"The second follows as soon as a node can take it:  replctl list {name}"
        ]
    if entry.has_three and not view.is_up(entry.nodes[2]):
        return [
            f"{name} starts on two of its three replicas. The third follows when {entry.nodes[2]} "
            f"returns, or is rebuilt on another node:  replctl list {name}"
        ]
    return []


async def _silent_nodes(
    participant: Participant, decide: Callable[[ClusterView], VolumeEntry]
) -> set[str]:
    """Return the nodes that would get a replica, and do not answer. Raises ReplError.

    A node that has just died still counts as up, and the creation would wait for its return.
    """
    view, silent = await participant.copy.settled(), set[str]()
    while not (planned := decide(view)).counter:
        answers = await participant.inquiry.answers(planned, filter(view.is_up, planned.nodes))
        if None not in answers.values():
            break
        silent |= {node for node, each in answers.items() if each is None}
        view = view.with_down(silent)
    return silent


async def _snapshot(
    participant: Participant, command: commands.ClusterCreate
) -> SnapshotEntry | None:
    """Return the snapshot that a new order is to copy. Raises ReplError."""
    volume, _, name = command.source.partition("@")
    what, advice = f"Cannot create {command.name}.", "replctl create --help"
    if not (NAME_PATTERN.fullmatch(volume) and name):
        raise UsageError(what, "the source is written as VOL@SNAPSHOT", advice)
    if command.filesystem or command.backings:
        why = "a copy gets no new filesystem, and begins in files"
        raise UsageError(what, why, "move it to devices afterwards:  replctl move --help")
    if command.only_wait:
        return None
    await participant.copy.refresh(with_reports=True)
    listing = await participant.host.run(SnapshotList(), volume)
    # The catalogue tells the entry's id, because a replica lacks it during an import.
    entry = participant.copy.catalogue.named(volume)
    entry_id = f"{entry.id:016x}" if entry else ""
    meant = Binding.parse(command.meant)
    require_meant(meant, volume, entry_id=entry_id, volume_id=listing["volume_id"])
    listed: list[SnapshotEntry] = listing["snapshots"]
    for each in listed:
        if each["name"] == name and is_only_suspect(each):
            raise suspect_refusal(what, volume, name, each["nodes"][0])
        if each["name"] == name:
            subject = f"Snapshot {name}"
            require_meant_part(
                command.meant, each["id"], subject, f"replctl snapshot list {volume}"
            )
            await _require_current(participant, volume, each)
            return each
    why, advice = f"{volume} has no snapshot {name}", f"replctl snapshot list {volume}"
    raise NoSuchThing(what, why, advice, code="NO_SUCH_SNAPSHOT")


async def _require_current(participant: Participant, name: str, snapshot: SnapshotEntry) -> None:
    """Refuse a snapshot whose name has passed on while its node was cut off from the primary."""
    view = participant.copy.view()
    if (volume := view.catalogue.named(name)) is None:
        return
    for node in view.primaries_of(volume):
        is_unheard = node not in snapshot["nodes"] and view.is_up(node)
        if is_unheard and (listing := await participant.inquiry.snapshots(volume, node)):
            require_not_replaced(name, snapshot, listing)


def _new_volume(command: commands.ClusterCreate, source: SnapshotEntry | None) -> orders.NewVolume:
    what, advice = f"Cannot create {command.name}.", "replctl create --help"
    least_bytes = source["size_bytes"] if source else 0
    try:
        size_bytes, _remark = kinds.volume_size(command.size_bytes or least_bytes)
    except ValueError as problem:
        raise UsageError(what, f"the size {problem}", advice) from None
    if size_bytes < least_bytes:
        raise UsageError(what, f"{command.source} has {format_size(least_bytes)}", advice)
    if command.filesystem not in ("", *MAKERS):
        raise UsageError(what, f"the filesystems are {' and '.join(MAKERS)}", advice)
    pairs = [line.partition("=") for line in command.backings.splitlines()]
    if not all(node and device for node, _, device in pairs):
        raise UsageError(what, "a backing is written as NODE=DEVICE", advice)
    return orders.NewVolume(
        command.name,
        size_bytes,
        Creation(
            command.filesystem, int(time.time()), command.source, source["id"] if source else ""
        ),
        command.settings.splitlines(),
        list(filter(None, command.nodes.split(","))),
        {node: device for node, _, device in pairs},
        source["nodes"] if source else (),
        command.allow_degraded,
        command.pvc,
        command.owner,
    )


async def _undo_creation(participant: Participant, entry: VolumeEntry, lag: Lag) -> None:
    """Delete a volume that cannot be finished, and raise why. Return if it may hold any write."""
    if entry.creation is None:
        return
    answers = await participant.inquiry.answers(entry)

    def undone(view: ClusterView) -> VolumeEntry | None:
        current, deletion = (
            view.catalogue.current(entry),
            Deletion(int(time.time()), is_undo=True),
        )
        return orders.tombstone(current, deletion) if live.is_unwritten(current, answers) else None

    try:
        if (gone := await participant.copy.change(undone)) is None:
            return
    except Refused:  # the result says that the order stands
        return
    await ordering.wait(participant, UNDO_S, lambda view: effects.of_deletion(view, gone))
    assert lag.trouble is not None
    why = f"{lag.node}: {'it is down' if lag.trouble.code == 'NODE_LAGS' else lag.why}"
    advice = lag.trouble.advice if lag.trouble.code == "BACKING_UNKNOWN" else "correct that"
    raise Refused(
        f"{entry.name} was not created.",
        why,
        Advice(advice, "then repeat the command"),
        code=lag.trouble.code,
    )


@handles(commands.ClusterSet)
async def set_keys(call: Call, command: commands.ClusterSet) -> JsonObject:
    changes = command.settings.splitlines()
    _require_catalogue_for_three(call, command.name, changes)
    participant = ordering.participant_of(
        call, Step("edit the volume's table, then", "replctl config reload")
    )
    old = await ordering.target_of(participant, command)
    default_replicas = _default_replicas(call)
    count = keys.replicas_in(old.name, changes, default_replicas)

    def edited(view: ClusterView, volume: VolumeEntry) -> VolumeEntry:
        changed = orders.change_with_replicas(view, volume, changes, default_replicas, random_id)
        if command.owner is not None:
            changed = owners.labelled(view.catalogue, changed, command.owner)
        if command.pvc is not None:
            changed = orders.with_pvc(changed, command.pvc)
        group_requests.require_no_second_user(view, volume, changed)
        return restored_settings.after_set(volume, changed, command.settings_from[:64])

    if command.dry_run:
        view, new = await previews.rehearse(participant, _on_current(old, edited))
        group_requests.require_unused(view, new, await _uses_of_added(participant, view, new))
        backups = await forecast(participant.inquiry, view, old, new)
        expiry.require_grace(view, old, new, backups)
        change = ChangeSettings.seen_in(view, old, new, backups)
        preview = await previews.of_settings(participant, view, change)
        return preview.as_result()
    seen = Seen()
    new = old if command.only_wait else edited(participant.copy.view(), old)
    change = ChangeSettings.seen_in(participant.copy.view(), old, new)
    if consequences.may_drop_snapshots(change) and not command.confirm:
        seen = await survey(participant.inquiry, old, with_snapshots=True)
    expendable: tuple[str, ...] | None = None
    # A repeated request changes the confirmation only if it gives one.
    if count == 2 and not command.only_wait and (command.confirm or not old.is_shrinking):
        expendable = await previews.confirm_shrink(participant, new, is_confirmed=command.confirm)
    backups = await forecast(participant.inquiry, participant.copy.view(), old, new)
    uses = await _uses_of_added(participant, participant.copy.view(), new)

    def decide(view: ClusterView, volume: VolumeEntry) -> VolumeEntry:
        changed = edited(view, volume)
        group_requests.require_unused(view, changed, uses)
        expiry.require_grace(view, volume, changed, backups)
        if not command.confirm:
            decided = ChangeSettings.seen_in(view, volume, changed, backups)
            consequences.require_harmless(decided, seen)
        if expendable is not None and changed.is_shrinking:
            return replace(changed, expendable_snapshots=expendable)
        return changed

    entry, is_changed = await _changed(participant, command, old, decide)
    is_labelling = command.pvc is not None or command.owner is not None or command.settings_from
    if is_labelling and not changes:  # no node has anything to apply
        return ordering.result(participant.copy.view(), entry, [], is_changed)
    notes = [] if command.only_wait else keys.idle_removals(old, changes)
    notes += keys.notes_on_access(old, new)
    notes += expiry.notes(old.name, backups)
    notes += consequences.notes_on_snapshots(change, seen)
    notes += keys.notes_on_old_nodes(participant.copy.view(), entry)
    if count is not None and not command.only_wait:
        await ordering.try_again(participant, [entry.name])
    return await _settle(participant, command, entry, is_changed, notes, changes, count)


async def _settle(
    participant: Participant,
    command: commands.VolumeOrder,
    entry: VolumeEntry,
    is_changed: bool,
    notes: list[str],
    changes: list[str],
    replicas: int | None = None,
) -> JsonObject:
    """Wait until all its nodes run with an entry. Raises Refused if its services were taken out.

    replicas: the number of replicas that the request has asked for, if any.
    """
    of_services = [each for each in changes if each.startswith("start")]

    def lags_of(view: ClusterView) -> list[Lag]:
        current = view.catalogue.current(entry)
        # This comes first, because the replica that goes may be on a dead node.
        if replicas is not None and not current.is_deleted:
            lags = list(effects.of_replica_count(view, current, replicas))
            if lags:
                return lags
        counter = current.counter if current.rejection else entry.counter
        lags = list(effects.of_settings(view, current, counter))
        return lags or list(effects.of_dropped_services(view, current) if of_services else ())

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    current = view.catalogue.current(entry)
    wanted = keys.edited(entry.name, current.settings, of_services).get("start")
    is_settled = all(map(ordering.is_stuck, lags))
    if current.rejection and of_services and groups.is_final(current):
        raise Refused(
            f"The services of {entry.name} have not started. The new `start` list stays, because "
            "the former one could miss writes.",
            current.rejection.why,
            Advice(current.rejection.advice or "correct that", group_requests.way_back(current)),
            code="SERVICES_KEPT",
        )
    if current.rejection and is_settled and wanted != current.settings.get("start"):
        has_more = len(of_services) < len(changes)
        rest = "Its other settings have changed." if has_more else "Nothing has changed."
        raise Refused(
            f"{entry.name} keeps its former services. {rest}",
            current.rejection.why,
            Advice(current.rejection.advice or "correct that", "then repeat the command"),
            code="SERVICE_REJECTED",
        )
    return ordering.result(view, entry, lags, is_changed, notes)


@handles(commands.ClusterMove)
async def move(call: Call, command: commands.ClusterMove) -> JsonObject:
    participant = ordering.participant_of(
        call,
        Advice(
            Step(command="replctl volume create", where="the new node"), "then change `peers` here"
        ),
    )
    name, leaving = command.name, command.leaving
    disk = command.disk and os.path.normpath(command.disk)

    def decide(view: ClusterView, volume: VolumeEntry) -> VolumeEntry:
        if command.cancel:
            return orders.cancel_move(volume)
        if (
            not leaving
            or ((command.backing or disk) and not command.to)
            or (command.backing and disk)
        ):
            why = (
                "it needs the node to leave, and with either a backing or a disk also the new node"
            )
            raise UsageError(f"Cannot move {name}.", why, "replctl move --help")
        return orders.move(view, volume, leaving, command.to, command.backing, random_id, disk)

    target = await ordering.target_of(participant, command)
    if command.dry_run:
        return (await previews.of_move(participant, _on_current(target, decide))).as_result()
    expendable: tuple[str, ...] = ()
    if not (command.only_wait or command.cancel):
        planned = _on_current(target, decide)
        expendable = await previews.confirm_move(participant, planned, is_confirmed=command.confirm)

    def decide_with_confirmation(view: ClusterView, volume: VolumeEntry) -> VolumeEntry:
        moving = decide(view, volume)
        is_checked_again = bool(moving.relocation or (moving.move and moving.has_three))
        if moving == volume and not is_checked_again:
            return volume
        return replace(moving, expendable_snapshots=expendable if is_checked_again else ())

    entry, is_changed = await _changed(participant, command, target, decide_with_confirmation)
    if not command.only_wait:
        await ordering.try_again(participant, [name])

    def lags_of(view: ClusterView) -> list[Lag]:
        current = view.catalogue.current(entry)
        of_request = effects.of_cancellation if command.cancel else effects.of_move
        return [] if current.is_deleted else list(of_request(view, current))

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    if not command.cancel:
        current = view.catalogue.current(entry)
        effects.require_moved(current, leaving, command.to, disk, command.backing)
    return ordering.result(view, entry, lags, is_changed)


@handles(Grow)
async def grow(call: Call, command: Grow) -> JsonObject:
    """Check the room of a catalogue's volume first. Without etcd, it grows unchecked."""
    volume = call.worker.last_volume()
    is_new = command.size_bytes > volume["size_bytes"] and not volume.get("growth")
    entry_id = call.config.volumes[call.name].entry_id
    if is_new and call.participant and entry_id and not await call.participant.copy.try_refresh():
        view = call.participant.copy.view()
        if (entry := view.catalogue.volumes.get(entry_id)) is not None:
            placement.require_room(view, entry, command.size_bytes)
    return await call.forward(command)


@handles(commands.ClusterImport)
async def take_over(call: Call, command: commands.ClusterImport) -> JsonObject:
    participant = ordering.participant_of(call, "replctl config reload")
    entry, is_changed = await _ordered(
        participant, command, lambda view: orders.take_over(view, command.name, random_id)
    )
    return await _settle(participant, command, entry, is_changed, [], [])


@handles(commands.NodeDrain)
@handles(commands.NodeResume)
@handles(commands.NodeRemove)
async def set_node(call: Call, command: commands.NodeOrder) -> JsonObject:
    participant, node, state = (
        ordering.participant_of(call, "replctl switch VOL"),
        command.node,
        NodeState.ACTIVE,
    )
    if isinstance(command, commands.NodeDrain):
        state = NodeState.EVACUATED if command.replicas else NodeState.DRAINED
    elif isinstance(command, commands.NodeRemove):
        state = NodeState.REMOVED
    decide = partial(orders.set_state, node=node, state=state)
    if isinstance(command, commands.NodeDrain | commands.NodeRemove) and command.dry_run:
        return (await previews.of_drain(participant, decide)).as_result()
    is_changed = False
    if command.only_wait:
        placement.require_node(await participant.copy.refresh(with_reports=True), node)
    else:
        if isinstance(command, commands.NodeDrain) and command.replicas:
            await previews.confirm_drain(participant, decide, is_confirmed=command.confirm)
        _entry, is_changed = await ordering.change(participant, decide)
        await ordering.try_again_on(participant, node)
    _view, lags = await ordering.wait(
        participant, command.wait_s, lambda view: effects.of_node_state(view, node, state)
    )
    absence = _ABSENCES.get(state)
    notes = leaving_notes(participant.host.voters(), node, absence) if absence else []
    if state in (NodeState.EVACUATED, NodeState.REMOVED) and not lags:
        notes = [*notes, *await ordering.notes_on_kept(participant, command.wait_s, node)]
    return ordering.progress(lags, is_changed) | {"notes": notes}


@handles(commands.TryAgain)
async def try_again(call: Call, command: commands.TryAgain) -> JsonObject:
    await ordering.participant_of(call, "replctl status").try_again(command.volumes.splitlines())
    return {}
