"""The commands with which a node uses a volume over the network. See docs/internals/holder.md."""

from __future__ import annotations

import contextlib
import dataclasses
from pathlib import Path

from repl.api.commands import (
    Acquire,
    DepartingGuests,
    FailedDevices,
    Fence,
    HolderSync,
    JsonObject,
    Release,
    Route,
)
from repl.api.schema import HolderStatus, VolumeStatus
from repl.api.status import holders_of
from repl.attach.registry import failed_devices, failed_uses
from repl.cluster.catalogue.model.entries import NodeState
from repl.config.addresses import Address
from repl.config.settings import Config, PeerSettings
from repl.libvirt.departures import STATUS_FOLDER, departing_guests
from repl.libvirt.tokens import device_tokens
from repl.link import preamble
from repl.messages.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor import file_work
from repl.node.supervisor.attachment_status import current_record, failed_but_open
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.commands.fencing import Ending, forward_after_syncs
from repl.node.supervisor.commands.primary import primary_elsewhere
from repl.node.supervisor.remote.present_holds import PRIMARY_TIMEOUT_S


@handles(Acquire)
async def acquire(call: Call, command: Acquire) -> JsonObject:
    config, name = call.config, call.name
    me, what = config.node.name, f"Cannot attach {name} on {command.node}."
    _require_cluster(config)
    if command.node != me and command.node not in config.peers:
        why = f"the nodes are: {', '.join(sorted([me, *config.peers]))}"
        raise NoSuchThing(what, why, "replctl list", code="NO_SUCH_PEER")
    if (
        call.participant
        and call.participant.copy.view().state_of(command.node) is NodeState.REMOVED
    ):
        why = f"{command.node} is removed"
        advice: Steps = f"replctl node resume {command.node}"
        raise Refused(what, why, advice, code="ATTACH_IMPOSSIBLE")
    if command.beside:
        _check_migration(call, command, what)
    if primary := await primary_elsewhere(call):
        return await call.remote_nodes.run(primary, command, name, caller_fd=call.caller_fd)
    if command.force and (found := await _unconnected_primary(call, command.node)):
        primary, theirs = found
        # This replica could not tell the caller of a hold that a crashed device has left.
        left = (each["number"] for each in holders_of(theirs) if each["node"] == me)
        command = Acquire(**{**vars(command), "stale": next(left, 0)})
        return await call.remote_nodes.run(primary, command, name, caller_fd=call.caller_fd)
    if config.volumes[name].is_creating or call.worker.gate.is_closing:
        why = "it is still being created"
        if call.worker.gate.is_closing:
            why = "it is being deleted or renamed"
        raise Refused(what, why, f"replctl list {name}", code="VOLUME_BUSY")
    if own := [each.name for each in config.volumes[name].start if each.attaches_own_volume]:
        why = f"its service {own[0]} attaches it on its primary, {me}"
        advice = f"use it on {me}, or take that service out of its `start`"
        raise Refused(what, why, advice, code="VOLUME_HELD")
    record = current_record(Path(config.node.control).parent, name)
    if record is not None and command.beside:
        why = f"{me} has it attached without a hold, as {record.device}, and no node can join that"
        advice = Step(
            "stop the guest, then",
            f"replctl detach {name} && replctl attach {name} --hold",
            node=me,
        )
        raise Refused(what, why, advice, code="VOLUME_HELD")
    if record is not None and not command.force:
        advice = Advice(
            Step(f"unmount and detach it on {me}", node=me),
            Step(
                "or repeat the command with --take-over",
                loses=f"the writes that {me} has not synced",
            ),
        )
        raise Refused(what, f"{me} has it attached, as {record.device}", advice, code="VOLUME_HELD")
    if not command.force:
        return await call.forward(command)

    def ending(status: VolumeStatus) -> list[HolderStatus]:
        others = [each for each in holders_of(status) if each["node"] != command.node]
        return others if record is None else [*others, {"node": me, "number": 0}]

    result = await forward_after_syncs(call, command, ending)
    if record is not None:
        # A monitor of an older release would reconnect once the hold has ended.
        record.guardian.signal(record.force_signal)
    return result


async def _unconnected_primary(
    call: Call, holder: str, *, asks_all: bool = False
) -> tuple[str, VolumeStatus] | None:
    """Return the primary and its status, for a holder whose own replica is stopped or cut off.

    The node knows that primary while its services mount the volume. Only the holder's own node
    looks for it, so no request goes round.
    asks_all: if it knows none, ask each node of the volume.
    """
    if call.participant is None or holder != call.config.node.name:
        return None
    if call.worker.last_volume()["role"] == "primary":
        return None
    nodes = call.participant.locate(call.name) if asks_all else ()
    if recent := call.participant.recent_primary(call.name):
        nodes = (recent,)
    for node in nodes:
        with contextlib.suppress(ReplError):
            theirs = await call.remote_nodes.volume(node, call.name, PRIMARY_TIMEOUT_S)
            if theirs["role"] == "primary":
                return node, theirs
    return None


def _check_migration(call: Call, command: Acquire, what: str) -> None:
    """Raise ReplError if `beside` is misused, or if a node of the volume would not keep it."""
    if command.force:
        why = "`beside` keeps the other node's hold, and `force` ends it"
        raise UsageError(what, why, "leave out one of the two")
    if command.beside == command.node:
        why = f"{command.node} cannot hold it beside itself"
        raise UsageError(what, why, "name the node that the guest comes from")
    nodes = sorted([call.config.node.name, *call.config.peers])
    if command.beside not in nodes:
        why = f"there is no node {command.beside!r}; the nodes are: {', '.join(nodes)}"
        raise NoSuchThing(what, why, "replctl list", code="NO_SUCH_PEER")
    if call.participant is None:
        return
    # The primary checks the peers that are connected. The catalogue also knows those that are down.
    view = call.participant.copy.view()
    reporting = [node for node in call.participant.locate(call.name) if node in view.reports]
    if old := view.older_than_0_5(reporting):
        why = f"{old[0]} runs a version of repld that would forget a second holder"
        raise Refused(what, why, f"upgrade {old[0]}, then repeat the command", code="PEER_TOO_OLD")


@handles(Release)
async def release(call: Call, command: Release) -> JsonObject:
    def ending(status: VolumeStatus) -> list[HolderStatus]:
        if command.volume_id not in ("", status.get("volume_id")):
            return []
        own = (each for each in holders_of(status) if each["node"] == command.node)
        return [each for each in own if command.number in (0, each["number"])]

    return await _at_the_primary(call, command, ending)


@handles(Fence)
async def fence(call: Call, command: Fence) -> JsonObject:
    def ending(status: VolumeStatus) -> list[HolderStatus]:
        if status.get("volume_id") != command.volume_id:
            return []
        meant = command.node, command.number
        return [each for each in holders_of(status) if (each["node"], each["number"]) == meant]

    return await _at_the_primary(call, command, ending)


async def _at_the_primary(call: Call, command: Release | Fence, ending: Ending) -> JsonObject:
    if primary := await primary_elsewhere(call):
        return await call.remote_nodes.run(primary, command, call.name, caller_fd=call.caller_fd)
    if found := await _unconnected_primary(call, command.node, asks_all=True):
        return await call.remote_nodes.run(found[0], command, call.name, caller_fd=call.caller_fd)
    return await forward_after_syncs(call, command, ending)


@handles(HolderSync)
async def sync_device(call: Call, command: HolderSync) -> JsonObject:
    return await call.volumes.device_syncs.advance(command)


@handles(FailedDevices)
async def failed(call: Call, command: FailedDevices) -> JsonObject:
    if command.node not in ("", call.config.node.name):
        return await call.remote_nodes.run(command.node, command, timeout_s=command.timeout_s)
    run = Path(call.config.node.control).parent
    return await file_work.run(_failures_in, run)


def _failures_in(run: Path) -> JsonObject:
    return {
        "failed": failed_devices(run),
        "targets": failed_uses(run),
        "open": failed_but_open(run),
    }


@handles(DepartingGuests)
async def departing(call: Call, command: DepartingGuests) -> JsonObject:
    if command.node not in ("", call.config.node.name):
        return await call.remote_nodes.run(command.node, command, timeout_s=command.timeout_s)
    run = Path(call.config.node.control).parent
    guests = await file_work.run(departing_guests, STATUS_FOLDER)
    return {"guests": guests, "tokens": await file_work.run(device_tokens, run)}


@handles(Route)
async def route(call: Call, command: Route) -> JsonObject:
    config = call.config
    _require_cluster(config)
    me, has_tls = config.node.name, config.tls is not None
    known = {**config.peers, me: _self_as_peer(config)}
    nodes = list(call.participant.locate(command.volume) if call.participant else ())
    if (here := config.volumes.get(command.volume)) is not None:
        nodes += [me, *here.peers]
    paths = call.paths
    assert paths is not None
    replicas = [
        {
            "node": node,
            "addresses": [
                [each.host, each.port]
                for each in paths.ranked(known[node])
                if has_tls or config.node.insecure or each.is_loopback
            ],
            "leave": [[each.host, each.port] for each in paths.to_leave(node)],
            "fingerprint": known[node].fingerprint,
            "preamble": preamble.encode(
                preamble.Preamble(command.volume, me, node, has_tls, device=True)
            ).hex(),
        }
        for node in dict.fromkeys(nodes)
        if node in known
    ]
    tls = None if config.tls is None else dataclasses.asdict(config.tls)
    entry = call.participant.copy.catalogue.named(command.volume) if call.participant else None
    volume_id = f"{entry.volume_id:016x}" if entry and entry.volume_id else ""
    return {"node": me, "tls": tls, "replicas": replicas, "volume_id": volume_id}


def _self_as_peer(config: Config) -> PeerSettings:
    """Return the settings with which a device connects to this very node.

    A move may bring a replica to the holder's own node.
    """
    if (listen := config.node.listen) is None:
        return PeerSettings(name=config.node.name)
    if listen.is_wildcard:
        listen = Address("::1" if ":" in listen.host else "127.0.0.1", listen.port)
    return PeerSettings(name=config.node.name, addresses=(listen,))


def _require_cluster(config: Config) -> None:
    if config.cluster is None:
        raise Refused(
            f"{config.node.name} cannot lend or borrow a volume.",
            "it has no [cluster] table",
            Advice(
                Step("attach the volume on its primary", where="its primary"),
                Step("to see which node that is", "replctl status"),
            ),
            code="ATTACH_IMPOSSIBLE",
        )
