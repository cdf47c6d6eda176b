"""Operator commands for a volume: promote, demote, continue, adopt and split-brain resolution.

These functions pass a command to the core, retry it while the refusal is transient, and turn a
final refusal into an error. The decision and its reason come from the core. Each command returns a
granted verdict or raises `Refused`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from repl.core.cluster.promotion import PromoteRequest, awaits_handshake
from repl.core.cluster.splitbrain import not_split
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict
from repl.core.state.peer import Session
from repl.core.status import split_brain_snapshot
from repl.core.volume import Volume
from repl.errors import NoSuchThing, Refused
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.loop import Engine

#: A command is retried for this long before a transient refusal is returned to the caller.
TRANSIENT_WAIT_S: Final = 5.0
TRANSIENT_STEP_S: Final = 0.1
#: Extra time for the core to notice that an unanswered handshake has timed out.
HANDSHAKE_MARGIN_S: Final = 1.5
#: The cap on a promotion's wait for peers to connect. With a longer wait, the command could run
#: after its caller has timed out.
HEARING_S_MAX: Final = 20.0
TRANSIENT_CODES: Final = frozenset({"PROMOTE_HANDSHAKE", "PROMOTE_SETTLING", "VOLUME_BUSY"})

Answer = Callable[[Verdict], None]
Args = Mapping[str, Any]


async def promote(engine: Engine, args: Args) -> Verdict:
    """Make this node primary. Arguments: `peer_dead`, `lose_data`, `accept_half_copied`."""
    request = PromoteRequest(
        peer_dead=args.get("peer_dead") or "",
        lose_data=bool(args.get("lose_data")),
        accept_half_copied=bool(args.get("accept_half_copied")),
        by=giver(args),
    )
    # A hung node still accepts TCP connections. Only the handshake's timeout shows that it does not
    # respond, so wait at least that long.
    timeouts = engine.volume.timeouts
    patience_s = max(timeouts.peer_timeout_s, min(timeouts.meeting_s, HEARING_S_MAX))
    patience_s += HANDSHAKE_MARGIN_S
    before = engine.demotions_ordered, engine.volume.hearing.meetings

    def stands() -> bool:
        # A new handshake disproves `peer_dead`, even if that connection is lost again.
        demotions, meetings = before
        if engine.demotions_ordered != demotions or not wanted(args)():
            return False
        return not request.peer_dead or engine.volume.hearing.meetings == meetings

    if (request.peer_dead or request.lose_data) and not engine.volume.is_primary:
        await _probe_peers(engine, stands)
        if not stands():
            raise _overtaken(engine)
    if request.lose_data and not engine.volume.is_primary:
        _refuse_beside_a_primary(engine)

    def passes(code: str) -> bool:
        return code in TRANSIENT_CODES or awaits_handshake(engine.volume, code)

    verdict = await insist(
        lambda answer: engine.promote(request, answer), patience_s, stands, passes
    )
    return settled(f"Cannot promote {here(engine)}", verdict)


async def _probe_peers(engine: Engine, stands: Callable[[], bool]) -> None:
    """Ping each connected peer, and wait until it replies or its connection times out.

    A peer that lost power still counts as connected for up to `peer_timeout_s`.
    """
    for session in engine.volume.sessions.values():
        if session.phase in (Phase.DOWN, Phase.GREETING):
            continue  # the promotion itself waits for a handshake
        live, ping = session.live, session.ping()
        engine.run()
        # Each connection has its own `live` object, so a different one means that it has ended.
        while session.live is live and not live.has_answered(ping) and stands():
            await asyncio.sleep(TRANSIENT_STEP_S)


def _overtaken(engine: Engine) -> Refused:
    """Return the error for a promotion that became obsolete while the peer was being probed."""
    return Refused(
        f"Cannot promote {here(engine)}.",
        "the peer was being probed when it connected again, or when a demotion was requested",
        f"replctl status {engine.volume.name}",
        code="PEER_IS_CONNECTED",
    )


def _refuse_beside_a_primary(engine: Engine) -> None:
    """Raise Refused if a connected peer is primary and up-to-date.

    Promoting this node would needlessly give up that peer's writes and cause an immediate
    split-brain. An operator who wants exactly that can disconnect the volume first.
    """
    volume = engine.volume
    for session in volume.sessions.values():
        status = session.peer_status
        served = (status.get("role"), status.get("disk_state")) == ("primary", "up-to-date")
        if session.connected and served:
            raise Refused(
                f"Cannot promote {here(engine)}.",
                f"{session.name} is connected and primary, and its copy is whole: there would be "
                "two, written apart",
                f"on {session.name}: replctl demote {volume.name}; to make two all the same, "
                f"first: replctl disconnect {volume.name}",
                code="PROMOTE_PEER_REFUSED",
            )


async def demote(engine: Engine, args: Args) -> Verdict:
    """Make this node secondary. Refused while clients are connected, unless `drop_clients`."""
    engine.demotions_ordered += 1
    drop_clients = bool(args.get("drop_clients"))
    names = engine.client_names
    if names and not drop_clients and engine.volume.is_primary:
        raise Refused(
            f"Cannot demote {here(engine)}: {_holders(len(names))} it.",
            f"attached: {', '.join(names[:8])}",
            f"detach them, or: replctl demote {engine.volume.name} --drop-clients",
            code="DEMOTE_CLIENTS",
        )
    # Always tell the core to drop clients. Without `drop_clients`, any remaining requests are from
    # clients that have disconnected. They are never acknowledged, so they need no permit.
    verdict = await ask(lambda answer: engine.demote(True, answer))
    return settled(f"Cannot demote {here(engine)}", verdict)


def _holders(count: int) -> str:
    return "1 client holds" if count == 1 else f"{count} clients hold"


async def go_on(engine: Engine, args: Args) -> Verdict:
    """Permit a frozen primary to continue degraded, without its peer."""
    alone, by = engine.volume.alone, giver(args)
    verdict = await ask(lambda answer: engine.ask(lambda n: alone.give(n, by), answer))
    return settled(f"Cannot continue {here(engine)}", verdict)


async def resolve(engine: Engine, args: Args) -> Verdict:
    """Resolve a split-brain in favour of the replica on the node `keep`."""
    keep = str(args.get("keep"))
    verdict = await insist(
        lambda answer: engine.ask(lambda number: engine.volume.resolve(number, keep), answer),
        stands=wanted(args),
    )
    cut_by = str(args.get("cut_by") or "")
    if verdict.code == "NOT_SPLIT" and cut_by:
        # The core does not know that an operator disconnected the peer. Add that to the reason.
        verdict = not_split(engine.volume, list(engine.volume.sessions.values()), cut_by)
    return settled(f"Cannot resolve the split-brain of {engine.volume.name}", verdict)


def split_brain(volume: Volume, cut_by: str) -> dict[str, Any]:
    """Return the result of `splitbrain show`. `cut_by` names who disconnected the peer, if any."""
    shown = split_brain_snapshot(volume)
    if cut_by and not shown["split_brain"]:
        bar = not_split(volume, list(volume.sessions.values()), cut_by)
        shown |= {"why": bar.reason, "next": bar.next_step}
    return shown


async def adopt(engine: Engine) -> Verdict:
    """Declare the local replica to be the volume's data."""
    return settled(f"Cannot adopt {here(engine)}", await ask(engine.adopt))


ORDERS: Final[Mapping[str, Callable[[Engine, Args], Awaitable[Verdict]]]] = {
    "promote": promote,
    "demote": demote,
    "continue": go_on,
    "splitbrain-resolve": resolve,
}


def may_be_last_copy(volume: Volume) -> bool:
    """Return whether the local replica may be the only one that has every write.

    That can be true of an outdated replica too. It may have agreed to be left behind, after which
    the peer that took over lost its unsynced writes.
    """
    facts = volume.facts
    if facts.fresh or facts.inconsistent or volume.failed:
        return False
    # Never discard the replica chosen to survive a split-brain: the peer may already be rolling
    # back its own.
    splits = [session.split for session in volume.sessions.values() if session.split is not None]
    if any(split.kept for split in splits):
        return True
    return not any(_may_stand_in(session) for session in volume.sessions.values())


def _may_stand_in(session: Session) -> bool:
    """Return whether the peer's replica can replace the local one.

    It can if it is complete. After a split-brain or a refused handshake it may differ from the
    local one, and discarding the local replica is then the operator's choice between the two.
    """
    if session.phase is Phase.REFUSED:
        # The handshake may have been refused precisely because the peer's replica is inconsistent
        # or its disk failed.
        theirs = session.their_hello
        return theirs is not None and not (theirs.fresh or theirs.inconsistent)
    return session.phase in (Phase.ESTABLISHED, Phase.TARGET, Phase.SPLIT_BRAIN)


def wanted(args: Args) -> Callable[[], bool]:
    """Return a function that checks whether the caller still waits for the command.

    For a command without `Verb.needs_caller`, the function always returns True.
    """
    found: Callable[[], bool] = args.get("wanted", lambda: True)
    return found


def giver(args: Args) -> str:
    """Return the caller as the control API identified it, such as "uid 0", or "" if unknown."""
    return str(args.get("by") or "")


def here(engine: Engine) -> str:
    """Return "VOLUME on NODE", for use in messages."""
    return f"{engine.volume.name} on {engine.volume.node}"


async def ask(question: Callable[[Answer], None]) -> Verdict:
    """Ask the core once, and return its verdict."""
    answered: asyncio.Future[Verdict] = asyncio.get_running_loop().create_future()

    def answer(verdict: Verdict) -> None:
        if not answered.done():
            answered.set_result(verdict)

    question(answer)
    return await answered


async def insist(
    question: Callable[[Answer], None],
    patience_s: float = 0.0,
    stands: Callable[[], bool] = lambda: True,
    passes: Callable[[str], bool] = TRANSIENT_CODES.__contains__,
) -> Verdict:
    """Ask the core repeatedly while its refusal is transient, and return the last verdict.

    Gives up after `patience_s` or `TRANSIENT_WAIT_S`, whichever is longer.

    stands: returns False once the command is obsolete, because it was undone or its caller left.
    passes: returns whether a refusal with the given code is transient.
    """
    deadline_s = volume_now_s() + max(TRANSIENT_WAIT_S, patience_s)
    while True:
        verdict = await ask(question)
        if verdict.ok or not passes(verdict.code):
            return verdict
        await asyncio.sleep(TRANSIENT_STEP_S)
        # Check after the sleep, because a process pause of any length may have happened in it.
        if volume_now_s() > deadline_s or not stands():
            return verdict


def settled(what: str, verdict: Verdict) -> Verdict:
    """Return the verdict if it is granted. Otherwise raise Refused, or NoSuchThing for a peer."""
    if not verdict.ok:
        family = NoSuchThing if verdict.code == "NO_SUCH_PEER" else Refused
        # The reason goes only in the "Why" line. It can be long, and is hard to read if repeated.
        next_step = verdict.next_step or "replctl status"
        raise family(f"{what}.", verdict.reason, next_step, code=verdict.code)
    return verdict
