"""The commands that delete a volume, bring it back, and empty the wastebasket."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import replace
from typing import Final

from repl.api import cluster_commands as commands
from repl.api.binding import require_meant_former, require_meant_kept
from repl.api.commands import JsonObject, ServicesStart, ServicesStop, caller_gone
from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import Deletion, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.model.wastebasket import Kept
from repl.cluster.catalogue.placement import placement
from repl.cluster.catalogue.recovery import kept_copies
from repl.cluster.catalogue.recovery.kept_copies import KeptCopy
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import effects, group_requests, orders, undeleting
from repl.cluster.catalogue.requests.answers import Answer, Answers
from repl.cluster.catalogue.requests.consequences import Delete
from repl.cluster.catalogue.requests.effects import Lag
from repl.messages.errors import Refused, ReplError, TimedOut, UsageError
from repl.messages.steps import Advice, Step
from repl.node.supervisor.catalogue import removal
from repl.node.supervisor.catalogue.copy import random_id
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands import ordering, previews
from repl.node.supervisor.commands.call import Call, handles
from repl.node.supervisor.remote.relay import SERVICES_TIMEOUT_S

#: How long a worker may take to notice that a client has left.
CLIENT_LEAVES_S: Final = 3.0


@handles(commands.ClusterDelete)
async def delete(call: Call, command: commands.ClusterDelete) -> JsonObject:
    participant = ordering.participant_of(call, f"replctl volume remove {command.name}")
    entry_id = ordering.id_in(command)
    if command.dry_run and command.only_wait:
        why = "dry_run and only_wait exclude each other"
        raise UsageError(f"{command.name} is not deleted.", why, "replctl delete --help")
    view = await participant.copy.settled()
    if not entry_id and (named := view.catalogue.named(command.name)) is not None:
        ordering.require_meant(command, named)
    if (copy := kept_copies.with_id(view, command.name, entry_id)) is not None:
        return await _erase_copy(participant, view, command, *copy)
    if command.former_on:
        return await _erase_former(participant, view, command, entry_id)
    is_final = command.purge and not command.only_wait
    entry = orders.to_delete(view, command.name, entry_id, must_be_unique=is_final)
    if is_final:
        _require_listed(view, command, entry.id)
    # A node that passes a deletion on to the primary has made this check, and always adds the id.
    if is_final and entry_id and not (command.is_live or command.here):
        orders.require_purgeable(view, entry)
    if not command.only_wait:
        _require_unneeded(view, entry)
    if command.dry_run:
        if not (entry.is_deleted or command.despite_use):
            await _await_unused(participant, entry)
        preview = await previews.of_deletion(participant, Delete(view, entry, command.purge))
        return preview.as_result() | {"id": f"{entry.id:016x}"}
    is_changed = False
    if not (entry.is_deleted or command.only_wait):
        answers = await _await_unused(participant, entry)
        primary = next(iter(live.serving(answers)), "")
        if (
            primary not in ("", participant.node)
            and not command.here
            and view.are_upgraded([primary])
        ):
            return await _delete_on(primary, call, participant, command, entry)
        entry, is_changed = await _commit(call, participant, entry, answers, command.purge)
    elif is_final:
        deleted, purge = entry, Deletion(int(time.time()), is_purged=True)
        entry, is_changed = await ordering.change(
            participant, lambda view: orders.tombstone(view.catalogue.current(deleted), purge)
        )

    def lags_of(view: ClusterView) -> Iterable[Lag]:
        current = view.catalogue.current(entry)
        return effects.of_deletion(view, current) if current.is_deleted else ()

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    is_last_reply = all(map(ordering.is_stuck, lags))
    notes = await participant.deletion_marker.notes_on(entry) if is_last_reply else []
    if is_last_reply and command.purge:
        notes = notes + [
            f"A copy from before the undelete stays on {node}:  replctl list {kept.name} --deleted"
            for node, kept in kept_copies.before_undelete(view, entry)
        ]
    return ordering.progress(lags, is_changed) | {"id": f"{entry.id:016x}", "notes": notes}


def _require_listed(view: ClusterView, command: commands.VolumeOrder, entry_id: int) -> None:
    """Refuse a volume that was deleted, or has left a replica, since the caller's listing."""
    entry = view.catalogue.volumes.get(entry_id)
    is_deleted = entry is not None and entry.is_deleted and entry.name == command.name
    # A listing shows the replica of any other volume only once its node has reported it.
    is_reported = any(kept.entry_id == entry_id for _node, kept in view.kept())
    if not command.id and (is_deleted or is_reported):
        require_meant_kept(command.meant, command.name, f"{entry_id:016x}", is_deleted=is_deleted)


def _require_unneeded(view: ClusterView, entry: VolumeEntry) -> None:
    """Refuse a mounted volume, or the source of an unfinished copy. A namesake of it may go."""
    if not entry.is_deleted:
        group_requests.require_unmounted(view, entry, f"Cannot delete {entry.name}.")
    named = view.catalogue.named(entry.name)
    if named is not None and named.id == entry.id:
        orders.require_uncopied(view, entry.name)


async def _await_unused(
    participant: Participant, entry: VolumeEntry, nodes: list[str] | None = None
) -> Answers:
    """Return answers by which only the services use the volume. Raises Refused."""
    until_s = time.monotonic() + CLIENT_LEAVES_S
    while True:
        answers, view = await participant.inquiry.answers(entry, nodes), participant.copy.view()
        # A node that does not answer may still reach etcd.
        reported = {r.node: view.report_of(entry.name, r) for r in entry.placed}
        silent = {n: Answer(each) for n, each in reported.items() if answers.get(n, 1) is None}
        try:
            live.require_unused(entry, {**answers, **silent})
        except Refused:
            if time.monotonic() > until_s:
                raise
            await asyncio.sleep(ordering.POLL_PAUSE_S)
        else:
            return answers


async def _delete_on(
    primary: str,
    call: Call,
    participant: Participant,
    command: commands.ClusterDelete,
    entry: VolumeEntry,
) -> JsonObject:
    """Have the primary run a deletion, and return its result. Raises ReplError.

    If the primary dies meanwhile, its services are not left stopped.
    """
    given: JsonObject = {**vars(command), "id": f"{entry.id:016x}", "here": True}
    given.pop("is_live", None)  # release 0.4 would refuse it
    order = commands.ClusterDelete(**given)
    try:
        return await participant.inquiry.run(primary, order, "", SERVICES_TIMEOUT_S, call.caller_fd)
    except TimedOut as error:
        if error.code != "NODE_SILENT":
            raise
        what, advice = (
            f"{entry.name} may have been deleted.",
            Advice("replctl list", "then repeat it"),
        )
        raise TimedOut(what, f"{primary}: {error.why}", advice, code="ORDER_UNCERTAIN") from None


async def _commit(
    call: Call, participant: Participant, entry: VolumeEntry, answers: Answers, is_purged: bool
) -> tuple[VolumeEntry, bool]:
    """Write a volume's tombstone. Return the entry, and whether it has changed.

    Stop the services first, so that a volume which stays in use gets no tombstone.
    """
    primary = next(iter(live.serving(answers)), "")
    async with contextlib.AsyncExitStack() as stack:
        if primary:
            # The primary may have yet to follow a rename.
            running = replace(entry, name=live.reports_in(answers)[primary].name)
            await stack.enter_async_context(_vacated(call, participant, running, primary))
            answers = {**answers, **await _await_unused(participant, entry, [primary])}
        if not call.is_waiting():
            raise caller_gone(commands.ClusterDelete.verb)
        generation = live.final_generation(answers)
        deletion = Deletion(
            int(time.time()), generation, is_purged, damaged_on=live.damaged(answers)
        )

        def deleted(view: ClusterView) -> VolumeEntry:
            stray = view.catalogue.strays.get(entry.id)
            current = stray or view.catalogue.current(entry)
            if current.renamed_s != entry.renamed_s:
                what = f"{entry.name} is not deleted."
                why = f"it was renamed to {current.name} meanwhile"
                raise Refused(what, why, f"replctl list {current.name}", code="VOLUME_BUSY")
            _require_unneeded(view, current)
            return orders.tombstone(current, deletion)

        return await ordering.change(participant, deleted)


@contextlib.asynccontextmanager
async def _vacated(
    call: Call, participant: Participant, entry: VolumeEntry, primary: str
) -> AsyncIterator[None]:
    is_here = primary == participant.node
    vacating = removal.vacated(call.volumes, entry.name) if is_here else None
    async with contextlib.AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(vacating or _vacated_on(participant, entry, primary))
        except ReplError as error:
            raise Refused(
                f"Cannot delete {entry.name}: its services do not stop. They run on as before.",
                f"{primary}: {error.what.rstrip('.')}: {error.why}",
                Advice(
                    Step(f"end what uses it on {primary}", node=primary), "then repeat the command"
                ),
                code="VOLUME_BUSY" if error.code == "VOLUME_BUSY" else "VOLUME_IN_USE",
            ) from None
        yield


@contextlib.asynccontextmanager
async def _vacated_on(
    participant: Participant, entry: VolumeEntry, primary: str
) -> AsyncIterator[None]:
    """Stop the services on a primary that cannot do the deletion itself, as one of release 0.3."""
    try:
        if entry.settings.get("start"):
            await participant.inquiry.run(primary, ServicesStop(), entry.name, SERVICES_TIMEOUT_S)
        yield
    except ReplError:
        if entry.mounted:
            raise  # the start would accept volumes of different instants
        with contextlib.suppress(ReplError):  # its status says that they are held
            await participant.inquiry.run(primary, ServicesStart(), entry.name, SERVICES_TIMEOUT_S)
        raise


async def _erase_copy(
    participant: Participant,
    view: ClusterView,
    command: commands.ClusterDelete,
    node: str,
    kept: Kept,
) -> JsonObject:
    """Erase one kept replica, which its own id names. Its volume and other copies stay."""
    result = {"id": f"{kept.entry_id:016x}", "notes": []}
    if command.only_wait:  # the erasure has ended before its request was answered
        return ordering.progress([], False) | result
    kept_copies.require_erasable(view, node, kept, command.former_on, is_purge=command.purge)
    if command.dry_run:
        preview = previews.of_erasure(view, kept.name, kept.entry_id, node, kept.id)
        return preview.as_result() | {"id": result["id"]}
    order = commands.KeptErase(entry_id=kept.entry_id, by=command.operator)
    if not view.older_than_0_5([node]):
        order = commands.KeptErase(**vars(order), kept_id=kept.id)
    is_changed = bool((await participant.inquiry.run(node, order))["count"])

    def lags_of(view: ClusterView) -> list[Lag]:
        is_listed = kept_copies.with_id(view, kept.name, kept.id) is not None
        return [Lag(node, "it still reports the copy")] if is_listed else []

    # The node has confirmed the erasure. This wait only keeps the next listing from showing it.
    view, _lags = await ordering.wait(participant, math.ceil(ordering.REPORT_AGE_S), lags_of)
    others = kept_copies.nodes_with_other_copies(view, kept)
    if others:
        note = f"Other copies stay on {' and '.join(others)}:  replctl list {kept.name} --deleted"
        result["notes"] = [note]
    return ordering.progress([], is_changed) | result


async def _erase_former(
    participant: Participant, view: ClusterView, command: commands.ClusterDelete, entry_id: int
) -> JsonObject:
    """Erase what one node keeps of a volume. One that is not put away yet goes when it is."""
    node, is_changed, note = command.former_on, False, ""
    placement.require_node(view, node)
    entry_id = orders.former_id(view, command.name, entry_id, node)
    _require_listed(view, command, entry_id)
    copy_ids = kept_copies.ids_on(view, entry_id, node)

    def given_up(view: ClusterView) -> VolumeEntry:
        assert named is not None
        entry = view.catalogue.current(named)
        retired = [
            replace(r, is_given_up=r.is_given_up or r.replica.id in copy_ids) for r in entry.retired
        ]
        return replace(entry, retired=tuple(retired))

    def lags_of(view: ClusterView) -> list[Lag]:
        entry = view.catalogue.volumes.get(entry_id)
        nodes = [each.replica.node for each in (entry.retired if entry else ()) if each.is_given_up]
        is_kept = is_changed and any(n == node and k.id in copy_ids for n, k in view.kept())
        return [Lag(node, "it erases its former replica")] if node in nodes or is_kept else []

    if not command.only_wait:
        copies = [f"{each:016x}" for each in copy_ids]
        require_meant_former(command.meant, command.name, f"{entry_id:016x}", copies)
        named = view.catalogue.volumes.get(entry_id)
        is_named = named is not None and any(each.replica.node == node for each in named.retired)
        if not (view.is_up(node) or is_named):
            what, advice = f"Nothing of {command.name} was erased.", "repeat it when that is up"
            raise Refused(what, f"{node} is down", advice, code="NODE_UNREACHABLE")
        if command.dry_run:
            preview = previews.of_erasure(view, command.name, entry_id, node)
            return preview.as_result() | {"id": f"{entry_id:016x}"}
        if view.is_up(node) and view.are_upgraded([node]):
            for order in _erasures(view, command, entry_id, copy_ids):
                is_changed |= bool((await participant.inquiry.run(node, order))["count"])
        if named is not None and not is_changed:
            _entry, is_changed = await ordering.change(participant, given_up)
        note = "" if is_changed else f"{node} keeps no former replica of {command.name}."
    _view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    notes = [note] if note and not lags else []
    return ordering.progress(lags, is_changed) | {"id": f"{entry_id:016x}", "notes": notes}


def _erasures(
    view: ClusterView, command: commands.ClusterDelete, entry_id: int, copy_ids: list[int]
) -> list[commands.KeptErase]:
    """Return an order for each copy, because the node may have another one when it gets them."""
    order = commands.KeptErase(entry_id=entry_id, by=command.operator)
    if view.older_than_0_5([command.former_on]):
        return [order]
    return [commands.KeptErase(**vars(order), kept_id=each) for each in copy_ids]


@handles(commands.ClusterUndelete)
async def undelete(call: Call, command: commands.ClusterUndelete) -> JsonObject:
    participant = ordering.participant_of(call, "replctl volume create")
    order = undeleting.Undelete(
        command.name,
        command.new_name or command.name,
        ordering.id_in(command),
        command.node,
        command.lose_data,
    )
    ordering.require_name(order.new_name)
    view, is_changed, notes = await participant.copy.settled(), False, list[str]()
    if command.only_wait:
        entry = orders.find(view, order.new_name)
    elif order.entry_id in view.catalogue.strays:
        entry, _ = await ordering.change(participant, lambda it: undeleting.taken_back(it, order))
        is_changed = True
    elif (made := undeleting.already_back(view, order)) is not None:
        entry = made
    else:
        choice = undeleting.choose(
            view, order, await participant.inquiry.inventories(view, order.name)
        )
        _require_listed(view, command, choice.chosen.kept.entry_id)
        is_suspected = await _may_be_standby(participant, view, choice.chosen)
        reservation = commands.KeptReserve(kept_id=choice.chosen.kept.id)
        reserved = await participant.inquiry.run(choice.chosen.node, reservation)
        kept = encoding.decode(Kept, reserved["kept"])

        def decide(view: ClusterView) -> VolumeEntry:
            if (made := undeleting.already_back(view, order)) is not None:
                return made
            entry, notes[:] = undeleting.revive(
                view, order, choice, kept, random_id, is_suspected=is_suspected
            )
            return entry

        entry, is_changed = await ordering.change(participant, decide)

    def lags_of(view: ClusterView) -> Iterable[Lag]:
        current = view.catalogue.current(entry)
        return () if current.is_deleted else effects.of_revival(view, current)

    view, lags = await ordering.wait(participant, command.wait_s, lags_of)
    if all(map(ordering.is_stuck, lags)):
        notes += await participant.deletion_marker.notes_on(entry)
    return ordering.result(view, entry, lags, is_changed, notes)


async def _may_be_standby(participant: Participant, view: ClusterView, copy: KeptCopy) -> bool:
    """Ask about the relatives of a copy on release 0.5, because that release records no standby."""
    if not view.lacking_standbys([copy.node]):
        return False
    if undeleting.predates_restore(view, copy):
        return True
    for volume in undeleting.relatives(view, copy.kept):
        found = await participant.inquiry.answers(volume, filter(view.is_up, volume.nodes))
        if undeleting.may_have_followed(view, found.values()):
            return True
    return False


@handles(commands.KeptInventory)
async def inventory(call: Call, command: commands.KeptInventory) -> JsonObject:
    wastebasket = ordering.participant_of(call, "replctl status").wastebasket
    with _explained(call):
        return {"found": encoding.encode(await wastebasket.inventory(command.name))}


@handles(commands.KeptReserve)
async def reserve(call: Call, command: commands.KeptReserve) -> JsonObject:
    wastebasket = ordering.participant_of(call, "replctl status").wastebasket
    with _explained(call):
        return {"kept": encoding.encode(await wastebasket.reserve(command.kept_id))}


@handles(commands.KeptErase)
async def erase(call: Call, command: commands.KeptErase) -> JsonObject:
    wastebasket = ordering.participant_of(call, "replctl status").wastebasket
    with _explained(call):
        count = await wastebasket.erase_former(command.entry_id, command.kept_id, command.operator)
    return {"count": count}


@handles(commands.MakeRoom)
async def make_room(call: Call, command: commands.MakeRoom) -> JsonObject:
    wastebasket = ordering.participant_of(call, "replctl status").wastebasket
    ordering.require_name(command.volume)
    if not (command.path.startswith("/") and command.path.isprintable()):
        raise UsageError(f"{command.path!r} cannot be used.", "it is not an absolute path")
    with _explained(call):
        await wastebasket.make_room(command.path, command.free_bytes, command.volume)
    return {}


@contextlib.contextmanager
def _explained(call: Call) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        what = f"{call.config.node.name} cannot use a file of its wastebasket."
        why = f"{error.filename}: {error.strerror}"
        raise Refused(what, why, "check that disk", code="BACKING_UNREADABLE") from None
