"""What all orders on the catalogue share: writing one entry, and waiting for its effect."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from repl.api import binding
from repl.api import cluster_commands as commands
from repl.api.commands import JsonObject
from repl.cluster.catalogue.model.entries import NodeEntry, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests import leftovers, orders
from repl.cluster.catalogue.requests.effects import Lag
from repl.cluster.catalogue.views import overview
from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.health.remarks import listed
from repl.messages.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.messages.settings import restart, restart_in_turn
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands.call import Call
from repl.node.supervisor.wastebasket.keeper import SCAN_PAUSE_S

POLL_PAUSE_S: Final = 0.1
#: A node's report tells of a change within this time.
REPORT_AGE_S: Final = 3.5
WAIT_S_MAX: Final = 3600
TRY_AGAIN_S: Final = 5.0
#: Within this time a node has checked its wastebasket again, and reported the result.
CHECK_WAIT_S: Final = math.ceil(2 * SCAN_PAUSE_S + REPORT_AGE_S)

_Entry = TypeVar("_Entry", NodeEntry, VolumeEntry)


def participant_of(call: Call, instead: Steps) -> Participant:
    """Return this node as a participant. Without a catalogue, refuse and advise `instead`."""
    if call.participant is not None:
        return call.participant
    advice = Advice(
        *(each if each.place else replace(each, where="each node") for each in Advice(instead))
    )
    if call.config.failover.engine == "etcd":
        advice += Step(
            "or add a [cluster] table on each node, and restart repld", where="each node"
        )
    why = 'that needs a [cluster] table, and [failover] engine = "etcd"'
    raise Refused(f"{call.config.node.name} has no catalogue.", why, advice, code="NO_CATALOGUE")


def require_name(name: str) -> None:
    if not NAME_PATTERN.fullmatch(name):
        raise UsageError(f"{name!r} is no volume's name.", f"a name is {NAME_RULE}")


def id_in(command: commands.VolumeOrder) -> int:
    """Check an order's name, and return the id that it names, or 0. Raises UsageError."""
    require_name(command.name)
    if command.id and not (re.fullmatch(r"[0-9a-f]{16}", command.id) and int(command.id, 16)):
        why = "an id has 16 hexadecimal digits"
        raise UsageError(f"{command.id!r} is no volume's id.", why, "replctl list --deleted")
    return int(command.id or "0", 16)


async def target_of(participant: Participant, command: commands.VolumeOrder) -> VolumeEntry:
    """Return the volume that an order means. From here on, the order goes by its id."""
    entry_id = id_in(command)
    view = await participant.copy.settled()
    orders.require_unshared(view, command.name, entry_id)
    entry = orders.find(view, command.name, entry_id)
    require_meant(command, entry)
    return entry


def require_meant(command: commands.VolumeOrder, entry: VolumeEntry) -> None:
    """Raise NoSuchThing if the caller has found another volume under that name, or none."""
    meant = binding.Binding.parse(command.meant)
    # A volume's `volume_id` changes when it is restored, so only the entry's id is compared.
    if meant.field == "entry_id":
        binding.require_meant(meant, command.name, entry_id=f"{entry.id:016x}", volume_id="")


async def change(
    participant: Participant, decide: Callable[[ClusterView], _Entry]
) -> tuple[_Entry, bool]:
    """Write an entry. Return it, and whether it has changed.

    A report may still name a client that has just left, so a refusal for that is outwaited.
    """
    until_s, is_new = time.monotonic() + REPORT_AGE_S, False

    def deciding(view: ClusterView) -> _Entry:
        nonlocal is_new
        entry = decide(view)
        is_new = entry != participant.copy.etcd.entries.get(entry.key)
        return entry

    while True:
        try:
            return await participant.copy.change(deciding), is_new
        except Refused as refusal:
            if refusal.code not in ("VOLUME_IN_USE", "NODE_IN_USE") or time.monotonic() > until_s:
                raise
        await asyncio.sleep(POLL_PAUSE_S)


async def try_again(participant: Participant, names: Iterable[str]) -> None:
    """Have the nodes repeat the work on these volumes that they report as blocked."""
    view, names = participant.copy.view(), set(names)

    async def tell(node: str) -> None:
        reports = view.reports[node].replicas
        if blocked := sorted(name for name in names & reports.keys() if reports[name].is_blocked):
            with contextlib.suppress(ReplError):  # the wait then ends with the old cause
                order = commands.TryAgain(volumes="\n".join(blocked))
                await participant.inquiry.run(node, order, "", TRY_AGAIN_S)

    await asyncio.gather(*map(tell, filter(view.is_up, view.reports)))


async def try_again_on(participant: Participant, node: str) -> None:
    """Let an order on a node begin anew what was given up or is blocked there."""
    view = participant.copy.view()
    volumes = [each for each in view.catalogue.live if each.replica_on(node)]
    with contextlib.suppress(ReplError):  # the order stands, and the wait names the setbacks
        for each in (each for each in volumes if each.setbacks):
            await participant.copy.change(partial(orders.without_setbacks, volume=each, node=node))
    running = view.reports[node].replicas if node in view.reports else ()
    await try_again(participant, [*running, *(each.name for each in volumes)])


async def wait(
    participant: Participant, wait_s: int, lags_of: Callable[[ClusterView], Iterable[Lag]]
) -> tuple[ClusterView, list[Lag]]:
    """Wait until nothing lags, or only what will not pass by itself.

    The order is recorded by now. So a failure of etcd ends the wait, but refuses nothing.
    If only heartbeats are missing, the wait may outlast `wait_s` by up to `REPORT_AGE_S`.
    """
    until_s = time.monotonic() + min(max(0, wait_s), WAIT_S_MAX)
    # A caller that does not wait could never see a heartbeat from after its request.
    since_s = participant.copy.requested_s if wait_s > 0 else -math.inf
    while True:
        try:
            await participant.copy.refresh(with_reports=True)
        except Refused as refusal:
            why = f"it cannot read the catalogue: {participant.copy.error}"
            trouble = Trouble(refusal.code, why, refusal.advice)
            return participant.copy.view(), [Lag(participant.node, why, trouble)]
        lags = list(lags_of(participant.copy.view(since_s)))
        limit_s = until_s
        if all(each.is_unconfirmed for each in lags):
            limit_s = max(until_s, since_s + REPORT_AGE_S)
        if all(map(is_stuck, lags)) or time.monotonic() >= limit_s:
            return participant.copy.view(), lags
        await asyncio.sleep(POLL_PAUSE_S)


async def notes_on_kept(
    participant: Participant, wait_s: int, node: str, disk: str = ""
) -> list[str]:
    """Return the warning about the copies that stay on an emptied node or disk.

    Every move leaves a copy that stays until its node's next check, so first wait for that.
    """

    def lags_of(view: ClusterView) -> list[Lag]:
        is_due = leftovers.awaits_check(view, node, disk)
        return [Lag(node, "it checks its wastebasket")] if is_due else []

    view = participant.copy.view()
    if wait_s > 0 and lags_of(view):
        view, _lags = await wait(participant, CHECK_WAIT_S, lags_of)
    return leftovers.kept_notes(view, node, disk)


async def await_first_heartbeats(participant: Participant) -> str:
    """Give each node the time of a heartbeat to confirm the report that a new daemon has found.

    Return why etcd could not be read meanwhile, or "".
    """
    while time.monotonic() < participant.copy.etcd.watched_s + REPORT_AGE_S:
        view = participant.copy.view()
        if not any(map(view.is_up, view.unconfirmed)):
            break
        await asyncio.sleep(POLL_PAUSE_S)
        if stale := await participant.copy.try_refresh():
            return stale
    return ""


def is_stuck(lag: Lag) -> bool:
    return lag.trouble is not None and lag.trouble.is_final


def progress(lags: list[Lag], is_changed: bool) -> JsonObject:
    """Return the fields that the result of every order has."""
    waiting = [
        {
            "node": lag.node,
            "why": lag.why,
            "code": lag.trouble.code if lag.trouble else "",
            **Advice(lag.trouble.advice if lag.trouble else "").to_json(),
            "is_stuck": is_stuck(lag),
            "percent": lag.percent,
        }
        for lag in lags
    ]
    return {"done": not lags, "waiting": waiting, "changed": is_changed}


def result(
    view: ClusterView,
    volume: VolumeEntry,
    lags: list[Lag],
    is_changed: bool,
    notes: Sequence[str] = (),
) -> JsonObject:
    """Return the result of an order that leaves a volume in the catalogue."""
    entry = view.catalogue.current(volume)
    if entry.is_deleted:
        raise NoSuchThing(f"{entry.name} was deleted meanwhile.", "", "replctl list")
    reports = [(each.node, view.report_of(entry.name, each)) for each in entry.replicas]
    pending = {node: report.pending for node, report in reports if report and report.pending}
    notes = [*notes, *_notes_on_restart(view, entry, pending)]
    moving = [node for node, keys in pending.items() if "snapshot_dir" in keys]
    notes += [
        f"Upgrade {node} before that. Its release does not move the snapshots, and loses them."
        for node in view.lacking_snapshot_moves(moving)
    ]
    return progress(lags, is_changed) | {"entry": overview.of_volume(view, entry), "notes": notes}


def _notes_on_restart(
    view: ClusterView, entry: VolumeEntry, pending: Mapping[str, Sequence[str]]
) -> list[str]:
    """Return how to apply the keys that wait for the volume's start. `pending` is by node."""
    name = entry.name
    if view.lacking_restarts(entry.nodes):
        return [
            f"On {node}, {_take_effect(keys)} when {name} starts again: {restart(name)}"
            for node, keys in pending.items()
        ]
    waiting = list(dict.fromkeys(key for keys in pending.values() for key in keys))
    if not waiting:
        return []
    return [f"{_take_effect(waiting)} when {name} restarts:  {restart_in_turn(name)}"]


def _take_effect(keys: Sequence[str]) -> str:
    """Return "cache takes effect", or "spin and cache take effect"."""
    return f"{listed(keys)} {'takes' if len(keys) == 1 else 'take'} effect"
