"""The commands that show a replica, adopt or discard it, or resolve its split-brain."""

from __future__ import annotations

import asyncio

from repl.api.commands import (
    Adopt,
    JsonObject,
    MetadataDump,
    SplitBrainResolve,
    SplitBrainShow,
    Status,
)
from repl.api.replicas import third_of
from repl.api.splitbrain import no_pair_to_resolve
from repl.api.status import has_diverged, is_connected
from repl.core import actions, queries
from repl.core.model.verdict import refused
from repl.disk.replica.backing import write_out
from repl.messages.errors import ReplError
from repl.messages.steps import Advice
from repl.messages.wording.reasons import operator
from repl.node.worker.commands.call import Call, handles, require_granted, retry


@handles(Status)
async def status(call: Call, _command: Status) -> JsonObject:
    return dict(call.served.status())


@handles(MetadataDump)
async def dump_metadata(call: Call, _command: MetadataDump) -> JsonObject:
    # Imported here, so that a worker does not pay for it at its start.
    from repl.disk.replica.metadata.dump import dump_json, dump_text

    state_dir, name = call.served.settings.state_dir, call.served.name
    try:
        return {"text": dump_text(state_dir, name), "metadata": dump_json(state_dir, name)}
    except ReplError:
        _ = call.volume  # raises the problem of a volume that is not open, which says more
        raise


@handles(SplitBrainShow)
async def show_split_brain(call: Call, _command: SplitBrainShow) -> JsonObject:
    found = call.volume.query(queries.split_brain, call.served.cut_by)
    volume = call.served.status()
    if third := third_of(volume):
        found["third"] = third["name"]
        if has_diverged(volume) and not found["split_brain"]:
            # The core describes only a split-brain with a peer that is connected.
            found |= {
                "unresolved": True,
                "why": volume["why"],
                **Advice(Advice.from_json(volume)).to_json(),
            }
    return found


@handles(SplitBrainResolve)
async def resolve(call: Call, command: SplitBrainResolve) -> JsonObject:
    served, keep, by = call.served, command.keep, command.by
    verdict = await retry(lambda: call.ask(actions.Resolve(keep, served.cut_by)), call.is_wanted)
    if verdict.code in ("NOT_SPLIT", "NO_SUCH_PEER") and third_of(served.status()):
        raise no_pair_to_resolve(served.name, served.node, call.volume.peer_names[0], keep)
    result = require_granted(f"Cannot resolve the split-brain of {served.name}", verdict)
    text = f"{operator(by)} chose to keep the replica on {keep}"
    served.emit("RESOLVE_ORDERED", text, keep=keep, by=by)
    return result


@handles(Adopt)
async def adopt(call: Call, command: Adopt) -> JsonObject:
    served, discard, by = call.served, command.discard, command.by
    is_new_file = command.is_blank and served.is_open
    if not served.is_open:
        # A freshly copied image may have many dirty pages. Write them out in a thread, because
        # the supervisor would kill a worker whose loop blocked on them.
        await asyncio.to_thread(write_out, served.settings.volume.backing)
    if not served.is_open:
        served.reopen(discard=discard, in_contact=False)
    elif discard:
        # While the nodes are in contact, the operator chooses between two replicas that both exist.
        in_contact = call.volume.peer_hello is not None
        verdict = call.volume.query(queries.judge_discard)
        primary = ": it is primary" if verdict.code == "ADOPT_PRIMARY" else ""
        if not (command.lose_data and verdict.code == "ADOPT_LAST_COPY"):
            require_granted(f"Cannot discard the replica of {call.here}{primary}", verdict)
        if command.lose_data and _awaits_third_node(call):
            in_contact = False  # the peer must not take this for a choice of its own replica
        else:
            await hand_over_to_peer(call, by)
        served.reopen(discard=True, in_contact=in_contact)
    if not discard:
        verdict = await call.ask(actions.Adopt(is_untouched=is_new_file))
        require_granted(f"Cannot adopt {call.here}", verdict)
    code, did = ("COPY_DISCARDED", "discarded") if discard else ("COPY_ADOPTED", "adopted")
    if not is_new_file:  # that overrules nothing, so it needs no warning
        served.emit(code, f"{operator(by)} {did} the replica on {served.node}", by=by)
    return {"warnings": [text for _, text in served.require_open().files.warnings]}


def _awaits_third_node(call: Call) -> bool:
    """Return whether the volume has three replicas, and this node's peer is not its primary.

    After a split-brain, that peer is on the losing side too. Only the third node may fill this one.
    """
    volume = call.served.status()
    has_primary = any(is_connected(each) and each["role"] == "primary" for each in volume["peers"])
    return bool(volume.get("replicas")) and not has_primary


async def hand_over_to_peer(call: Call, by: str) -> None:
    """Raise Refused unless a peer that is in sync proves that it has every write durably."""
    if peer := call.volume.query(queries.handover_peer):
        verdict = await retry(lambda: call.ask(actions.StartFullResync(peer, by)))
        if not verdict.ok:
            advice = f"replctl wait {call.served.name} --for in-sync"
            verdict = refused(verdict.code, verdict.reason, advice)
        require_granted(f"Cannot discard the replica of {call.here}", verdict)
