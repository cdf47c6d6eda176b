"""The commands that overrule a replica's history. For a catalogue's volume, all nodes are asked."""

from __future__ import annotations

from repl.api.commands import Adopt, JsonObject, Promote
from repl.api.status import is_connected
from repl.cluster.catalogue.model.entries import NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.recovery import recovery
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests.answers import Answers
from repl.messages.errors import NoSuchThing
from repl.node.supervisor.commands.call import Call, handles


async def _ask_others(call: Call) -> tuple[ClusterView, VolumeEntry, Answers, list[str]] | None:
    """Return the cluster, the entry, the answers and the warnings; None for a volume of the files.

    Without etcd the stored entry may be old, so every node is asked. So it is for an entry that
    lacks its second replica, which a restored etcd may have brought back.
    """
    participant, entry_id = call.participant, call.config.volumes[call.name].entry_id
    if participant is None or not entry_id:
        return None
    worker = call.worker
    has_etcd = not await participant.copy.try_refresh()
    view = participant.copy.view()
    if (entry := view.catalogue.volumes.get(entry_id)) is None:
        raise NoSuchThing(f"The cluster has deleted {call.name}.", "", "replctl list")
    nodes = list(entry.named_nodes)
    if not has_etcd or entry.lacks_second:
        nodes += [n for n in view.catalogue.nodes if view.state_of(n) is not NodeState.REMOVED]
    others = await participant.inquiry.answers(entry, sorted(set(nodes) - {participant.node}))
    if call.volumes.workers.get(call.name) is not worker:
        what = f"The replica of {call.name} has left {participant.node} meanwhile."
        raise NoSuchThing(what, "", f"replctl list {call.name}")
    return view, entry, others, live.unchecked(entry, others, has_etcd=has_etcd)


async def _require_newest(call: Call, entry: VolumeEntry, others: Answers) -> None:
    assert call.participant is not None
    if entry.has_three:
        node = call.participant.node
        own = await call.participant.inquiry.answers(entry, [node])
        live.require_newest(entry, node, own[node], others)


@handles(Adopt)
async def adopt(call: Call, command: Adopt) -> JsonObject:
    own = call.worker.last_volume()
    # The worker refuses these itself, with a better reason.
    is_pointless = own["role"] == "primary" or (own.get("volume_id") and not command.discard)
    if command.is_blank or is_pointless or (found := await _ask_others(call)) is None:
        return await call.forward(command)
    view, entry, others, warnings = found
    node = call.config.node.name
    advice = (
        recovery.advise(view, entry)
        if call.participant and call.participant.copy.is_fresh
        else None
    )
    way_on = advice.advice if advice else ""
    if not command.discard:
        loses_data = command.lose_data
        live.require_adoptable(view, entry, node, others, loses_data=loses_data, way_on=way_on)
    elif not command.lose_data:
        live.require_discardable(entry, node, others, way_on)
    result = await call.forward(command)
    return result | {"warnings": [*result["warnings"], *warnings]}


@handles(Promote)
async def promote(call: Call, command: Promote) -> JsonObject:
    warnings: list[str] = []
    if (command.peer_dead or command.lose_data) and (found := await _ask_others(call)):
        _view, entry, others, warnings = found
        # The core judges a peer that is connected.
        connected = {p["name"] for p in call.worker.last_volume()["peers"] if is_connected(p)}
        apart = {node: each for node, each in others.items() if node not in connected}
        live.require_no_primary(entry, call.config.node.name, apart)
        if not command.lose_data:
            live.require_not_succeeded(entry, call.config.node.name, others)
            await _require_newest(call, entry, others)
    return await call.forward(command) | {"warnings": warnings}
