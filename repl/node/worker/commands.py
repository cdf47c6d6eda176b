"""Operator commands for a volume: role changes, permits, failover, adopt and split-brain.

These functions pass a command to the core, retry it while the refusal is transient, and turn a
final refusal into an error. The decision and its reason come from the core. Each command returns a
granted verdict or raises `Refused`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from repl.api.usage import dropping
from repl.core import actions, queries
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verdict import Verdict
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.loop import DataPath
from repl.vocabulary.errors import NoSuchThing, Refused

#: A command is retried for this long before a transient refusal is returned to the caller.
TRANSIENT_WAIT_S: Final = 5.0
TRANSIENT_STEP_S: Final = 0.1
#: Extra time for the core to notice that an unanswered handshake has timed out.
HANDSHAKE_MARGIN_S: Final = 1.5
#: The cap on a promotion's wait for peers to connect. With a longer wait, the command could run
#: after its caller has timed out.
REVALIDATION_S_MAX: Final = 20.0
TRANSIENT_CODES: Final = frozenset(
    {"PROMOTE_HANDSHAKE", "PROMOTE_SETTLING", "PROMOTE_UNRECORDED", "VOLUME_BUSY"}
)

Answer = Callable[[Verdict], None]
Args = Mapping[str, Any]


async def promote(data_path: DataPath, args: Args) -> Verdict:
    """Make this node primary. Arguments: `peer_dead`, `lose_data`, `accept_half_copied`."""
    request = PromoteRequest(
        peer_dead=args.get("peer_dead") or "",
        lose_data=bool(args.get("lose_data")),
        accept_half_copied=bool(args.get("accept_half_copied")),
        by=giver(args),
    )
    # A hung node still accepts TCP connections. Only the handshake's timeout shows that it does not
    # respond, so wait at least that long.
    timeouts = data_path.volume.timeouts
    timeout_s = max(timeouts.peer_timeout_s, min(timeouts.meeting_s, REVALIDATION_S_MAX))
    timeout_s = max(timeout_s, data_path.volume.query(queries.lease_s)) + HANDSHAKE_MARGIN_S
    if request.peer_dead or request.lose_data:
        timeout_s += data_path.volume.query(queries.forced_wait_s)
    before = data_path.demotions_requested, data_path.volume.query(queries.handshakes_decided)

    def is_current() -> bool:
        # A new handshake disproves `peer_dead`, even if that connection is lost again.
        demotions, meetings = before
        if data_path.demotions_requested != demotions or not wanted(args)():
            return False
        return (
            not request.peer_dead or data_path.volume.query(queries.handshakes_decided) == meetings
        )

    if (request.peer_dead or request.lose_data) and not data_path.volume.is_primary:
        await _probe_peers(data_path, is_current)
        if not is_current():
            raise _overtaken(data_path)
    if request.lose_data and not data_path.volume.is_primary:
        require_granted(
            f"Cannot promote {here(data_path)}", data_path.volume.query(queries.judge_data_loss)
        )

    def is_transient(code: str) -> bool:
        return code in TRANSIENT_CODES or data_path.volume.query(queries.awaits_handshake, code)

    verdict = await ask_with_retries(
        partial(data_path.command, actions.Promote(request)), timeout_s, is_current, is_transient
    )
    return require_granted(f"Cannot promote {here(data_path)}", verdict)


async def _probe_peers(data_path: DataPath, is_current: Callable[[], bool]) -> None:
    """Ping each connected peer, and wait until it replies or its connection times out.

    A peer that lost power still counts as connected for up to `peer_timeout_s`.
    """
    for name in data_path.volume.peer_names:
        is_over = data_path.volume.probe_peer(name)
        if is_over is None:
            continue  # the promotion itself waits for a handshake
        data_path.run()
        while not is_over() and is_current():
            await asyncio.sleep(TRANSIENT_STEP_S)


def _overtaken(data_path: DataPath) -> Refused:
    """Return the error for a promotion that became obsolete while the peer was being probed."""
    return Refused(
        f"Cannot promote {here(data_path)}.",
        "the peer was being probed when it connected again, or when a demotion was requested",
        f"replctl status {data_path.volume.name}",
        code="PEER_IS_CONNECTED",
    )


async def demote(data_path: DataPath, args: Args) -> Verdict:
    """Make this node secondary. Refused while clients are connected, unless `drop_clients`.

    With `hand_over`, the peer promotes itself if this node has to withdraw.
    """
    data_path.demotions_requested += 1
    drop_clients = bool(args.get("drop_clients"))
    names = data_path.client_names
    if names and not drop_clients and data_path.volume.is_primary:
        raise Refused(
            f"Cannot demote {here(data_path)}: {_holders(len(names))} it.",
            f"attached: {', '.join(names[:8])}",
            "stop them, and run the command again   "
            + dropping(f"replctl demote {data_path.volume.name}"),
            code="DEMOTE_CLIENTS",
        )
    # Always tell the core to drop clients. Without `drop_clients`, any remaining requests are from
    # clients that have disconnected. They are never acknowledged, so they need no permit.
    by = (giver(args) or "a switch")[:200] if args.get("hand_over") else ""
    verdict = await ask(partial(data_path.command, actions.Demote(True, by)))
    return require_granted(f"Cannot demote {here(data_path)}", verdict)


def _holders(count: int) -> str:
    return "1 client holds" if count == 1 else f"{count} clients hold"


async def continue_degraded(data_path: DataPath, args: Args) -> Verdict:
    """Permit a frozen primary to continue degraded, without its peer."""
    verdict = await ask(partial(data_path.command, actions.Continue(giver(args))))
    return require_granted(f"Cannot continue {here(data_path)}", verdict)


async def pause_failover(paused: bool, data_path: DataPath, args: Args) -> Verdict:
    """Pause or resume automatic failover of the volume, on both nodes."""
    volume, by = data_path.volume, giver(args)
    verdict = await ask(partial(data_path.command, actions.PauseFailover(paused, by)))
    verb = "pause" if paused else "resume"
    return require_granted(f"Cannot {verb} the failover of {volume.name}", verdict)


async def send_notice(data_path: DataPath, args: Args) -> None:
    """Send `text` to the supervisor of `peer`. Raises Refused."""
    verdict = await ask(partial(data_path.command, actions.SendNotice(args["peer"], args["text"])))
    require_granted(f"Cannot reach {args['peer']} about {data_path.volume.name}", verdict)


async def resolve(data_path: DataPath, args: Args) -> Verdict:
    """Resolve a split-brain in favour of the replica on the node `keep`."""
    keep = str(args.get("keep"))
    verdict = await ask_with_retries(
        partial(data_path.command, actions.Resolve(keep, str(args.get("cut_by") or ""))),
        is_current=wanted(args),
    )
    return require_granted(f"Cannot resolve the split-brain of {data_path.volume.name}", verdict)


async def adopt(data_path: DataPath) -> Verdict:
    """Declare the local replica to be the volume's data."""
    return require_granted(
        f"Cannot adopt {here(data_path)}", await ask(partial(data_path.command, actions.Adopt()))
    )


def check_discard(data_path: DataPath) -> None:
    """Raise Refused unless the core allows the local replica to be discarded."""
    verdict = data_path.volume.query(queries.judge_discard)
    primary = ": it is primary" if verdict.code == "ADOPT_PRIMARY" else ""
    require_granted(f"Cannot discard the replica of {here(data_path)}{primary}", verdict)


VOLUME_COMMANDS: Final[Mapping[str, Callable[[DataPath, Args], Awaitable[Verdict]]]] = {
    "promote": promote,
    "demote": demote,
    "continue": continue_degraded,
    "failover-pause": partial(pause_failover, True),
    "failover-resume": partial(pause_failover, False),
    "splitbrain-resolve": resolve,
}


def wanted(args: Args) -> Callable[[], bool]:
    """Return a function that checks whether the caller still waits for the command.

    For a command without `Verb.needs_caller`, the function always returns True.
    """
    found: Callable[[], bool] = args.get("wanted", lambda: True)
    return found


def giver(args: Args) -> str:
    """Return the caller as the control API identified it, such as "uid 0", or "" if unknown."""
    return str(args.get("by") or "")


def here(data_path: DataPath) -> str:
    """Return "VOLUME on NODE", for use in messages."""
    return f"{data_path.volume.name} on {data_path.volume.node}"


async def ask(question: Callable[[Answer], None]) -> Verdict:
    """Ask the core once, and return its verdict."""
    answered: asyncio.Future[Verdict] = asyncio.get_running_loop().create_future()

    def answer(verdict: Verdict) -> None:
        if not answered.done():
            answered.set_result(verdict)

    question(answer)
    return await answered


async def ask_with_retries(
    question: Callable[[Answer], None],
    timeout_s: float = 0.0,
    is_current: Callable[[], bool] = lambda: True,
    is_transient: Callable[[str], bool] = TRANSIENT_CODES.__contains__,
) -> Verdict:
    """Ask the core repeatedly while its refusal is transient, and return the last verdict.

    Gives up after `timeout_s` or `TRANSIENT_WAIT_S`, whichever is longer.

    stands: returns False once the command is obsolete, because it was undone or its caller left.
    passes: returns whether a refusal with the given code is transient.
    """
    deadline_s = volume_now_s() + max(TRANSIENT_WAIT_S, timeout_s)
    while True:
        verdict = await ask(question)
        if verdict.ok or not is_transient(verdict.code):
            return verdict
        await asyncio.sleep(TRANSIENT_STEP_S)
        # Check after the sleep, because a process pause of any length may have happened in it.
        if volume_now_s() > deadline_s or not is_current():
            return verdict


def require_granted(what: str, verdict: Verdict) -> Verdict:
    """Return the verdict if it is granted. Otherwise raise Refused, or NoSuchThing for a peer."""
    if not verdict.ok:
        family = NoSuchThing if verdict.code == "NO_SUCH_PEER" else Refused
        # The reason goes only in the "Why" line. It can be long, and is hard to read if repeated.
        next_step = verdict.next_step or "replctl status"
        raise family(f"{what}.", verdict.reason, next_step, code=verdict.code)
    return verdict
