"""The commands that change a role, permit a primary to continue, or pause failover."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from repl.api.commands import (
    Continue,
    Demote,
    Exchange,
    FailoverPause,
    FailoverResume,
    JsonObject,
    Promote,
)
from repl.api.status import is_holder_client
from repl.api.usage import dropping
from repl.core import actions, queries
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verdict import Verdict, granted
from repl.messages.errors import Refused
from repl.messages.steps import Advice
from repl.node.worker.commands.call import (
    TRANSIENT_CODES,
    TRANSIENT_STEP_S,
    Call,
    handles,
    require_granted,
    retry,
)

#: Extra time for the core to notice that an unanswered handshake has timed out.
HANDSHAKE_MARGIN_S: Final = 1.5
#: The cap on a promotion's wait for peers to connect. With a longer wait, the command could run
#: after its caller has timed out.
REVALIDATION_S_MAX: Final = 20.0
#: The cap on an exchange's wait for all three replicas to be in sync.
REJOIN_S_MAX: Final = 30.0


@handles(Promote)
async def promote(call: Call, command: Promote) -> JsonObject:
    volume, what = call.volume, f"Cannot promote {call.here}"
    request = PromoteRequest(
        command.peer_dead or "", command.lose_data, command.accept_half_copied, command.by
    )
    is_forced = request.peer_dead or request.lose_data
    # A hung node still accepts TCP connections. Only the handshake's timeout shows that it does not
    # respond, so wait at least that long.
    timeouts = volume.timeouts
    timeout_s = max(timeouts.peer_timeout_s, min(timeouts.meeting_s, REVALIDATION_S_MAX))
    timeout_s = max(timeout_s, volume.query(queries.lease_s)) + HANDSHAKE_MARGIN_S
    if is_forced:
        timeout_s += volume.query(queries.forced_wait_s)
    demotions, handshakes = call.served.demotions, volume.query(queries.handshakes_decided)

    def is_current() -> bool:
        if call.served.demotions != demotions or not call.is_wanted():
            return False
        # A new handshake disproves `peer_dead`, even if that connection is lost again.
        return not request.peer_dead or volume.query(queries.handshakes_decided) == handshakes

    def is_transient(code: str) -> bool:
        return code in TRANSIENT_CODES or volume.query(queries.awaits_handshake, code)

    if is_forced and not volume.is_primary:
        await _probe_peers(call, is_current)
        if not is_current():
            raise Refused(
                f"{what}.",
                "the peer was being probed when it connected again, or when a demotion was "
                "requested",
                f"replctl status {volume.name}",
                code="PEER_IS_CONNECTED",
            )
    if request.lose_data and not volume.is_primary:
        require_granted(what, volume.query(queries.judge_data_loss))
    action = actions.Promote(request)
    verdict = await retry(lambda: call.ask(action), is_current, timeout_s, is_transient)
    return require_granted(what, verdict)


async def _probe_peers(call: Call, is_current: Callable[[], bool]) -> None:
    """Ping each connected peer, and wait until it replies or its connection times out.

    A peer that lost power still counts as connected for up to `peer_timeout_s`.
    """
    for name in call.volume.peer_names:
        is_over = call.volume.probe_peer(name)
        if is_over is None:
            continue  # the promotion itself waits for a handshake
        call.data_path.run()
        while not is_over() and is_current():
            await asyncio.sleep(TRANSIENT_STEP_S)


@handles(Demote)
async def demote(call: Call, command: Demote) -> JsonObject:
    is_guarded = call.volume.is_primary and not command.drop_clients
    if is_guarded:
        _check_forwarding(call)
    call.served.demotions += 1
    names = [name for name in call.data_path.clients.names if not is_holder_client(name)]
    if is_guarded and names:
        holders = "1 client holds" if len(names) == 1 else f"{len(names)} clients hold"
        raise _held(call, f"{holders} it", f"attached: {', '.join(names[:8])}")
    # Always tell the core to drop clients. Without `drop_clients`, any remaining requests are from
    # clients that have disconnected. They are never acknowledged, so they need no permit.
    by = (command.by or "a switch")[:200] if command.hand_over else ""
    result = require_granted(f"Cannot demote {call.here}", await call.ask(actions.Demote(True, by)))
    if command.hand_over:
        result["withdrew"] = call.served.status()["fitness"]["withdrawn"]
    return result


def _check_forwarding(call: Call) -> None:
    """Raise Refused if a demotion would close clients that expect to ride through it."""
    forwarding = call.served.forwarding
    names = [name for name in call.served.client_names() if not is_holder_client(name)]
    if forwarding is not None and names and forwarding.backend.gateway.view.peer_forwards is False:
        refusal = forwarding.report.refusal()
        cause = "the volume has no peer" if refusal is None else refusal["why"]
        why = f"{cause}; attached: {', '.join(names[:8])}"
        raise _held(call, "its clients cannot be forwarded", why)


def _held(call: Call, problem: str, why: str) -> Refused:
    return Refused(
        f"Cannot demote {call.here}: {problem}.",
        why,
        Advice(
            "stop them, and run the command again", dropping(f"replctl demote {call.served.name}")
        ),
        code="DEMOTE_CLIENTS",
    )


@handles(Exchange)
async def exchange(call: Call, command: Exchange) -> JsonObject:
    volume = call.volume

    async def attempt() -> Verdict:
        # An attempt that was refused may still have swapped the two. Another would undo that.
        if volume.is_primary and command.node in volume.peer_names:
            return granted()
        return await call.ask(actions.Exchange())

    # After a change of the primary, the follower has this long to join again.
    timeout_s = volume.timeouts.reconnect_grace_s + volume.timeouts.peer_timeout_s
    verdict = await retry(attempt, timeout_s=min(timeout_s, REJOIN_S_MAX))
    return require_granted(f"Cannot make {command.node} the secondary of {volume.name}", verdict)


@handles(Continue)
async def continue_degraded(call: Call, command: Continue) -> JsonObject:
    verdict = await call.ask(actions.Continue(command.by))
    return require_granted(f"Cannot continue {call.here}", verdict)


@handles(FailoverPause)
@handles(FailoverResume)
async def switch_failover(call: Call, command: FailoverPause | FailoverResume) -> JsonObject:
    pauses = isinstance(command, FailoverPause)
    what = f"Cannot {'pause' if pauses else 'resume'} the failover of {call.served.name}"
    return require_granted(what, await call.ask(actions.PauseFailover(pauses, command.by)))
