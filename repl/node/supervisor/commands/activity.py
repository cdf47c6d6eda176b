"""Collecting the samples of all nodes for `replctl top`. It needs no etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from repl.api.commands import Activity, ActivityHere, JsonObject
from repl.api.problems import problem_status
from repl.api.samples import ClusterSample, ReplicaSample, VolumeSample
from repl.api.schema import ProblemStatus, conform
from repl.api.status import is_connected, read_node
from repl.cluster.catalogue.model.entries import NodeState
from repl.messages.errors import ReplError
from repl.messages.steps import Step
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.volumes import SupervisedVolume
from repl.node.supervisor.workers import sampling

#: How long another node may take. It waits up to 1 s for a worker that hangs.
ANSWER_TIMEOUT_S: Final = 2.0

#: The volumes that one node has told of, or why it has not answered.
Answer = list[VolumeSample] | ProblemStatus


@handles(ActivityHere)
async def activity_here(call: Call, _command: ActivityHere) -> JsonObject:
    return {"volumes": await _sample_here(call)}


@handles(Activity)
async def activity(call: Call, _command: Activity) -> JsonObject:
    if call.participant is None:
        own = await _sample_here(call)
        by_name = {volume.settings.name: volume for volume in call.volumes}
        asked = [each for each in own if each["name"] in by_name and each["unanswered"]]
        others = await asyncio.gather(*(_ask_peer(by_name[each["name"]], each) for each in asked))
        return dict(merged(call.config.node.name, [own, *others], []))
    view = call.participant.copy.view()
    nodes = [node for node in call.config.peers if view.state_of(node) is not NodeState.REMOVED]
    answers = await asyncio.gather(_sample_here(call), *(_ask_node(call, node) for node in nodes))
    # A volume is listed even if none of its nodes answers.
    known: list[VolumeSample] = [
        {"name": each.name, "id": f"{each.id:016x}", "replicas": [], "unanswered": [*each.nodes]}
        for each in view.catalogue.live
    ]
    return dict(merged(call.config.node.name, answers, known))


def merged(node: str, answers: Iterable[Answer], known: list[VolumeSample]) -> ClusterSample:
    """Join the nodes' answers by volume. `known` has the catalogue's volumes, without replicas."""
    problems: dict[str, ProblemStatus] = {}
    parts = list(known)
    for answer in answers:
        if isinstance(answer, list):
            parts += answer
        else:
            problems.setdefault(answer["node"], answer)
    by_volume: dict[tuple[str, str], list[VolumeSample]] = {}
    for part in parts:
        by_volume.setdefault((part["name"], part["id"]), []).append(part)
    volumes: list[VolumeSample] = []
    for (name, volume_id), found in sorted(by_volume.items()):
        replicas = [replica for part in found for replica in part["replicas"]]
        missing = {each for part in found for each in part["unanswered"]}
        missing -= {replica["node"] for replica in replicas}
        unanswered = sorted(missing & problems.keys())
        volumes.append(
            {"name": name, "id": volume_id, "replicas": replicas, "unanswered": unanswered}
        )
    return {"node": node, "volumes": volumes, "problems": list(problems.values())}


async def _sample_here(call: Call) -> list[VolumeSample]:
    workers = [(volume.worker, volume.settings.entry_id) for volume in call.volumes]
    return await sampling.sample_here(call.config.node.name, workers)


async def _ask_node(call: Call, node: str) -> Answer:
    try:
        return await _samples_of(call, node)
    except ReplError as error:
        why = error.why
        if error.code == "NODE_SILENT":  # its words are for a command that changes something
            why = f"it has sent no reply within {ANSWER_TIMEOUT_S:g} s"
        return _problem(node, error.code, why)


async def _samples_of(call: Call, node: str) -> list[VolumeSample]:
    try:
        reply = await call.remote_nodes.run(node, ActivityHere(), timeout_s=ANSWER_TIMEOUT_S)
    except ReplError as error:
        if error.code != "PEER_TOO_OLD":
            raise
        # The status of an older release has the same counters, among much else.
        status = read_node(await call.remote_nodes.status(node, ANSWER_TIMEOUT_S))
        return [sampling.of_volume(each, node) for each in status["volumes"]]
    return conform(ClusterSample, reply)["volumes"]


async def _ask_peer(volume: SupervisedVolume, own: VolumeSample) -> Answer:
    """Ask for the other replica of a pair, over the volume's own connection."""
    status = volume.worker.last_volume()
    peer = own["unanswered"][0]
    if not any(map(is_connected, status["peers"])):
        return _problem(peer, "NODE_UNREACHABLE", f"{own['name']} is not connected to it")
    if status["serving"] and not status.get("forwarding"):
        return []  # all clients are on this node
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            reply = await volume.lifecycle.services.run_on_peer(sampling.SamplePeer())
    except TimeoutError:
        return _problem(peer, "NODE_SILENT", f"it has sent no reply within {ANSWER_TIMEOUT_S:g} s")
    except ReplError as error:
        return _problem(peer, error.code, error.why)
    return [own | {"replicas": [conform(ReplicaSample, reply["replica"])]}]


def _problem(node: str, code: str, why: str) -> ProblemStatus:
    return problem_status(code, why, Step(command="replctl status", node=node), node)
