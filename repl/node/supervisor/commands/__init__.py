"""The supervisor's handlers of commands, one module for each feature. A new module is found."""

from __future__ import annotations

import time

from repl.api.cluster_commands import OrderCommand
from repl.api.commands import JsonObject
from repl.api.declaration import Command, Names, arguments_of
from repl.api.replicas import other_replicas, swapped_out
from repl.messages.errors import NoSuchThing, Refused
from repl.node.supervisor.catalogue import advising
from repl.node.supervisor.commands import primary
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.pacemaker.link import PacemakerLink

handles.load(__name__)


async def run(call: Call, command: Command) -> JsonObject:
    """Run a command, or pass it to the worker if it has no handler here. Raises ReplError."""
    for key, argument in arguments_of(type(command)).items():
        if argument.names is not None and (node := getattr(command, key)) is not None:
            for each in node.split(",") if argument.names is Names.MEMBER else [node]:
                _check_name(call, each, argument.names)
    if node := await primary.node_to_run(call, command):
        return await primary.pass_on(call, node, command)
    if call.participant is not None and isinstance(command, OrderCommand) and not command.only_wait:
        call.participant.copy.requested_s = time.monotonic()
    try:
        return await handles.table.get(type(command), Call.forward)(call, command)
    except Refused as refusal:
        arbiter = call.volumes.arbiter
        if isinstance(arbiter, PacemakerLink) and call.name in arbiter.resources:
            raise arbiter.resources[call.name].with_advice(refusal) from None
        if call.participant is not None and advising.is_guess(refusal):
            advice = call.participant.advisor.known_advice(call.name)
            refusal.advice = advice.advice if advice else refusal.advice
        raise


def _check_name(call: Call, node: str, names: Names) -> None:
    settings = call.config.volumes[call.name]
    kind, known = "peer", [*settings.peers]
    volume = call.worker.last_volume()
    if settings.newcomer or settings.others:  # only the worker knows which node is its peer
        linked = [peer["name"] for peer in other_replicas(volume)]
        known = list(dict.fromkeys([*linked, *settings.others]))
    if names is Names.MEMBER:
        known += swapped_out(volume)
    if names is Names.NODE:
        kind, known = "node", [call.config.node.name, *known]
    removed = volume.get("removed_members", ()) if names is Names.MEMBER else ()
    if node not in known and not any(member["name"] == node for member in removed):
        raise NoSuchThing(
            f"{call.name} has no {kind} {node}",
            f"its {kind}s are: {', '.join(known) or 'none'}",
            f"replctl status {call.name}",
            code="NO_SUCH_PEER",
        )
