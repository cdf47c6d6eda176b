"""The commands on the cluster's catalogue. Each writes one entry, then waits for its effect."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from repl.api import cluster_commands as commands
from repl.api.commands import Grow, JsonObject, SnapshotList
from repl.api.schema import SnapshotEntry
from repl.attach.mount.filesystems import MAKERS
from repl.catalogue import effects, orders, overview, placement
from repl.catalogue.effects import Lag
from repl.catalogue.entries import Creation, NodeState, VolumeEntry
from repl.catalogue.reports import Trouble, View
from repl.config import kinds
from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.node.supervisor.catalogue.copy import random_id
from repl.node.supervisor.catalogue.member import Member
from repl.node.supervisor.commands.call import Call, handles
from repl.vocabulary.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.vocabulary.units import format_size

POLL_PAUSE_S: Final = 0.1
#: A node's report tells of a change within this time.
REPORT_AGE_S: Final = 3.5
WAIT_S_MAX: Final = 3600
#: How long a failed `create` waits for the nodes to remove what they have made.
UNDO_S: Final = 10
#: How long `list` waits for etcd, before it shows what this node knows.
LIST_TIMEOUT_S: Final = 2.0


def _member(call: Call, instead: str) -> Member:
    if call.member is not None:
        return call.member
    advice = f"run on each node:  {instead}"
    if call.config.failover.engine == "etcd":
        advice += "   (or add a [cluster] table on each node, and restart repld)"
    why = 'that needs a [cluster] table, and [failover] engine = "etcd"'
    raise Refused(f"{call.config.node.name} has no catalogue.", why, advice, code="NO_CATALOGUE")


async def _wait(
    member: Member, wait_s: int, lags_of: Callable[[View], Iterable[Lag]]
) -> tuple[View, list[Lag]]:
    """Wait until nothing lags, or only what will not pass by itself.

    The order is recorded by now. So a failure of etcd ends the wait, but refuses nothing.
    """
    until_s = time.monotonic() + min(max(0, wait_s), WAIT_S_MAX)
    while True:
        try:
            view = await member.copy.refresh(with_reports=True)
        except Refused as refusal:
            why = f"it cannot read the catalogue: {member.copy.error}"
            trouble = Trouble(refusal.code, why, refusal.next_step)
            return member.copy.view(), [Lag(member.node, why, trouble)]
        lags = list(lags_of(view))
        if all(map(_is_stuck, lags)) or time.monotonic() >= until_s:
            return view, lags
        await asyncio.sleep(POLL_PAUSE_S)


def _is_stuck(lag: Lag) -> bool:
    return lag.trouble is not None and lag.trouble.is_final


def _progress(lags: list[Lag]) -> JsonObject:
    waiting = [
        {
            "node": lag.node,
            "why": lag.why,
            "code": lag.trouble.code if lag.trouble else "",
            "next": lag.trouble.next if lag.trouble else "",
            "is_stuck": _is_stuck(lag),
            "percent": lag.percent,
        }
        for lag in lags
    ]
    return {"done": not lags, "waiting": waiting}


def _result(view: View, volume_id: int, lags: list[Lag]) -> JsonObject:
    entry = view.catalogue.volumes[volume_id]
    if entry.is_deleted:
        raise NoSuchThing(f"{entry.name} was deleted meanwhile.", "", "replctl list")
    reports = [(each.node, view.report_of(entry.name, each)) for each in entry.replicas]
    notes = [
        f"On {node}, {', '.join(report.pending)} takes effect when {entry.name} starts again: "
        f"replctl volume stop {entry.name} && replctl volume start {entry.name}"
        for node, report in reports
        if report is not None and report.pending
    ]
    if any(report and "snapshot_dir" in report.pending for _node, report in reports):
        notes.append(
            f"While it is stopped, move the directories {entry.name}@* to the new snapshot_dir, "
            "or that node gives up its snapshots."
        )
    return _progress(lags) | {"entry": overview.of_volume(view, entry), "notes": notes}


async def _ordered(
    member: Member, command: commands.VolumeOrder, decide: Callable[[View], VolumeEntry]
) -> VolumeEntry:
    if not NAME_PATTERN.fullmatch(command.name):
        raise UsageError(f"{command.name!r} is no volume's name.", f"a name is {NAME_RULE}")
    if command.only_wait:
        return orders.find(await member.copy.refresh(with_reports=True), command.name)
    return await _change(member, decide)


async def _change(member: Member, decide: Callable[[View], VolumeEntry]) -> VolumeEntry:
    """Write an entry. A report may still name a client that has just left, so outwait that."""
    until_s = time.monotonic() + REPORT_AGE_S
    while True:
        try:
            return await member.copy.change(decide)
        except Refused as refusal:
            if refusal.code != "VOLUME_IN_USE" or time.monotonic() > until_s:
                raise
        await asyncio.sleep(POLL_PAUSE_S)


@handles(commands.ClusterList)
async def list_cluster(call: Call, _command: commands.ClusterList) -> JsonObject:
    return await read_cluster(_member(call, "replctl status"))


async def read_cluster(member: Member) -> JsonObject:
    """Return the whole cluster. Without etcd, `stale` says why it is only what this node knows."""
    stale = "etcd does not answer"
    with contextlib.suppress(ReplError, TimeoutError):
        async with asyncio.timeout(LIST_TIMEOUT_S):
            await member.copy.refresh(with_reports=True)
            stale = ""
    stale = stale and (member.copy.error or stale)
    return {"node": member.node, "stale": stale} | overview.of_cluster(member.copy.view())


@handles(commands.ClusterCreate)
async def create(call: Call, command: commands.ClusterCreate) -> JsonObject:
    member = _member(call, f"replctl volume create {command.name} --size SIZE")
    snapshot = await _snapshot(member, command) if command.source else None
    entry = await _ordered(
        member,
        command,
        lambda view: orders.create(view, _new_volume(command, snapshot), member.node, random_id),
    )

    def lags_of(view: View) -> list[Lag]:
        current = view.catalogue.volumes[entry.id]
        lags = [] if current.is_deleted else list(effects.of_creation(view, current))
        return list(filter(_is_stuck, lags)) or lags

    view, lags = await _wait(member, command.wait_s, lags_of)
    if lags and _is_stuck(lags[0]) and view.catalogue.volumes[entry.id].creation is not None:
        await _undo_creation(member, entry, lags[0])
    return _result(member.copy.view(), entry.id, lags)


async def _snapshot(member: Member, command: commands.ClusterCreate) -> SnapshotEntry | None:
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
    await member.copy.refresh(with_reports=True)
    listed: list[SnapshotEntry] = (await member.run(SnapshotList(), volume))["snapshots"]
    for each in listed:
        if each["name"] == name:
            return each
    why, advice = f"{volume} has no snapshot {name}", f"replctl snapshot list {volume}"
    raise NoSuchThing(what, why, advice, code="NO_SUCH_SNAPSHOT")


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
    )


async def _undo_creation(member: Member, entry: VolumeEntry, lag: Lag) -> None:
    """Delete a volume that cannot be finished, and raise why. Return if it is finished now."""

    def undone(view: View) -> VolumeEntry | None:
        current = view.catalogue.volumes[entry.id]
        return None if current.creation is None else orders.tombstone(current)

    if (gone := await member.copy.change(undone)) is None:
        return
    await _wait(member, UNDO_S, lambda view: effects.of_deletion(view, gone))
    assert lag.trouble is not None
    why = f"{lag.node}: {'it is down' if lag.trouble.code == 'NODE_LAGS' else lag.why}"
    advice = lag.trouble.next if lag.trouble.code == "BACKING_UNKNOWN" else "correct that"
    raise Refused(
        f"{entry.name} was not created.",
        why,
        f"{advice};  then repeat the command",
        code=lag.trouble.code,
    )


@handles(commands.ClusterSet)
async def set_keys(call: Call, command: commands.ClusterSet) -> JsonObject:
    member = _member(call, "edit the volume's table, then  replctl config reload")
    changes = command.settings.splitlines()
    return await _settle(member, command, lambda view: orders.change(view, command.name, changes))


async def _settle(
    member: Member, command: commands.VolumeOrder, decide: Callable[[View], VolumeEntry]
) -> JsonObject:
    """Write an entry, and wait until both nodes run with it."""
    entry = await _ordered(member, command, decide)
    view, lags = await _wait(
        member,
        command.wait_s,
        lambda view: effects.of_settings(view, view.catalogue.volumes[entry.id], entry.counter),
    )
    return _result(view, entry.id, lags)


@handles(commands.ClusterMove)
async def move(call: Call, command: commands.ClusterMove) -> JsonObject:
    member = _member(call, "replctl volume create  on the new node, and change `peers` here")
    name, leaving = command.name, command.leaving

    def decide(view: View) -> VolumeEntry:
        if command.cancel:
            return orders.cancel_move(view, name)
        if not leaving or (command.backing and not command.to):
            why = "it needs the node to leave, and with a backing also the new node"
            raise UsageError(f"Cannot move {name}.", why, "replctl move --help")
        return orders.move(view, name, leaving, command.to, command.backing, random_id)

    entry = await _ordered(member, command, decide)
    seen: list[Lag] = []

    def lags_of(view: View) -> list[Lag]:
        current = view.catalogue.volumes[entry.id]
        lags = [] if current.is_deleted else list(effects.of_move(view, current))
        seen.extend(lag for lag in lags if lag.trouble)
        return lags

    view, lags = await _wait(member, command.wait_s, lags_of)
    current = view.catalogue.volumes[entry.id]
    if not command.cancel and current.move is None and leaving in current.nodes:
        why = f"{seen[-1].node}: {seen[-1].why}" if seen else "the move was cancelled"
        raise Refused(f"{name} stays on {leaving}.", why, "replctl events", code="MOVE_FAILED")
    return _result(view, entry.id, lags)


@handles(Grow)
async def grow(call: Call, command: Grow) -> JsonObject:
    """Check the room of a catalogue's volume first. Without etcd, it grows unchecked."""
    volume = call.worker.last_volume()
    is_new = command.size_bytes > volume["size_bytes"] and not volume.get("growth")
    if is_new and call.member and (entry_id := call.config.volumes[call.name].entry_id):
        view = None
        with contextlib.suppress(ReplError, TimeoutError):
            async with asyncio.timeout(LIST_TIMEOUT_S):
                view = await call.member.copy.refresh(with_reports=True)
        if view is not None:
            placement.require_room(view, view.catalogue.volumes[entry_id], command.size_bytes)
    return await call.forward(command)


@handles(commands.ClusterImport)
async def take_over(call: Call, command: commands.ClusterImport) -> JsonObject:
    member = _member(call, "replctl config reload")
    return await _settle(member, command, lambda v: orders.take_over(v, command.name, random_id))


@handles(commands.ClusterDelete)
async def delete(call: Call, command: commands.ClusterDelete) -> JsonObject:
    member, name = _member(call, f"replctl volume remove {command.name}"), command.name

    def decide(view: View) -> VolumeEntry:
        gone = [e for e in view.catalogue.volumes.values() if e.name == name and e.is_deleted]
        if gone and (command.only_wait or view.catalogue.named(name) is None):
            return max(gone, key=lambda each: len(list(effects.of_deletion(view, each))))
        entry = orders.find(view, name)
        if not command.former_on:
            return entry if command.only_wait else orders.delete(view, entry)
        retired = [
            replace(each, is_given_up=True) if each.replica.node == command.former_on else each
            for each in entry.retired
        ]
        return replace(entry, retired=tuple(retired))

    entry = await _change(member, decide)

    def lags_of(view: View) -> Iterable[Lag]:
        current = view.catalogue.volumes[entry.id]
        if current.is_deleted:
            return effects.of_deletion(view, current)
        nodes = [each.replica.node for each in current.retired if each.is_given_up]
        return [Lag(node, "it removes its former replica") for node in nodes]

    return _progress((await _wait(member, command.wait_s, lags_of))[1])


@handles(commands.NodeDrain)
@handles(commands.NodeResume)
@handles(commands.NodeRemove)
async def set_node(call: Call, command: commands.NodeOrder) -> JsonObject:
    member, node, state = _member(call, "replctl switch VOL"), command.node, NodeState.ACTIVE
    if isinstance(command, commands.NodeDrain):
        state = NodeState.EVACUATED if command.replicas else NodeState.DRAINED
    elif isinstance(command, commands.NodeRemove):
        state = NodeState.REMOVED
    if command.only_wait:
        orders.set_state(await member.copy.refresh(with_reports=True), node, NodeState.ACTIVE)
    else:
        await member.copy.change(lambda view: orders.set_state(view, node, state))
    return _progress((await _wait(member, command.wait_s, lambda v: effects.of_node(v, node)))[1])
