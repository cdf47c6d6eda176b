"""Giving up this node's replica for a new one on the same node.

A node runs one replica of a volume, so the two cannot overlap as in a move. The old one is retired
only while it is stopped and the primary has durably continued without it. So it cannot take over.
Nor can the new replica fetch a snapshot from the old one, so the primary must hold each of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import replace
from typing import Final

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.requests import answers as live
from repl.cluster.catalogue.requests import consequences
from repl.cluster.catalogue.requests.consequences import Listing, Seen
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.reconciler import BY, Reconciler
from repl.node.supervisor.volumes import SupervisedVolumes

#: How long the primary may take to continue without the stopped replica.
ALONE_TIMEOUT_S: Final = 20.0
POLL_PAUSE_S: Final = 0.2


async def relocate(
    entry: VolumeEntry, reconciler: Reconciler, volumes: SupervisedVolumes, inquiry: Inquiry
) -> None:
    """Carry out the entry's `relocation`. Raises ReplError, with the old replica running again."""
    assert entry.relocation is not None
    name, node = entry.name, entry.relocation.leaving
    others = [each for each in entry.nodes if each != node]
    what, advice = f"{name} stays on its disk on {node}.", f"replctl status {name}"
    source = live.source_of(await inquiry.answers(entry, others))
    if not source:
        why = f"{' or '.join(others)} does not serve it from an undamaged replica"
        raise Refused(what, why, advice, code="PEER_NOT_IN_SYNC")
    is_usable = await _is_usable(entry, node, inquiry)
    # Only the primary knows whether a broken replica may have the only good copy. One without
    # checked reads never makes a rebuild of a relocation.
    is_old_primary = bool(reconciler.copy.view().lacking_read_checks([source]))
    if not (is_usable or entry.relocation.is_replacement or is_old_primary):
        why = f"the replica there cannot be used, and {source} has not given it up yet"
        raise Refused(what, why, advice, code="PEER_NOT_IN_SYNC")
    # A stopped replica lists nothing, so this list also serves the check after the stop.
    own = await inquiry.snapshots(entry, node) if is_usable else None
    if is_usable:
        await _require_redundancy(entry, node, inquiry)
        await _require_second_copies(entry, own, reconciler, inquiry)
    is_started = reconciler.is_running(name) and volumes[name].worker.why_stopped is None
    if is_started:
        await volumes[name].lifecycle.stop(BY, drop_clients=False)
    try:
        until_s = time.monotonic() + ALONE_TIMEOUT_S
        while not live.serves_without(await inquiry.answers(entry, others), node):
            if time.monotonic() > until_s:
                why = f"{' or '.join(others)} has not continued without it"
                raise Refused(what, why, advice, code="PEER_NOT_IN_SYNC")
            await asyncio.sleep(POLL_PAUSE_S)
        if is_usable:  # the primary may have dropped a replica or a snapshot meanwhile
            await _require_redundancy(entry, node, inquiry)
            await _require_second_copies(entry, own, reconciler, inquiry)
        await reconciler.copy.change(lambda view: _relocated(view, entry))
    except ReplError:
        await _start_again(entry, reconciler, volumes, is_started)
        raise
    await _start_again(entry, reconciler, volumes, is_started)


async def _is_usable(entry: VolumeEntry, node: str, inquiry: Inquiry) -> bool:
    """Return False for a broken replica. Its snapshots cannot be read, and delay no rebuild."""
    answer = (await inquiry.answers(entry, [node]))[node]
    return answer is None or (answer.report is not None and not answer.report.is_unusable)


async def _require_redundancy(entry: VolumeEntry, node: str, inquiry: Inquiry) -> None:
    """Refuse to give up one of three replicas unless the two others are in sync."""
    others = entry.nodes_without(node)
    if not entry.has_three:
        return
    if not live.stays_redundant(entry, node, await inquiry.answers(entry, others)):
        what = f"{entry.name} stays on its disk on {node}."
        why = f"the replicas on {' and '.join(others)} are not both in sync"
        raise Refused(what, why, f"replctl status {entry.name}", code="PEER_NOT_IN_SYNC")


async def _require_second_copies(
    entry: VolumeEntry, own: Listing | None, reconciler: Reconciler, inquiry: Inquiry
) -> None:
    assert entry.relocation is not None
    node = entry.relocation.leaving
    theirs = {other: await inquiry.snapshots(entry, other) for other in entry.nodes_without(node)}
    seen = Seen({node: own, **theirs})
    consequences.require_relocatable(reconciler.copy.view(), entry, seen)


def _relocated(view: ClusterView, entry: VolumeEntry) -> VolumeEntry | None:
    new = rebuilding.relocated(view, entry)
    return None if new is None else replace(new, expendable_snapshots=())


async def _start_again(
    entry: VolumeEntry, reconciler: Reconciler, volumes: SupervisedVolumes, was_started: bool
) -> None:
    if was_started and not reconciler.is_doomed(entry):
        with contextlib.suppress(ReplError):  # its status says why it is not open
            await volumes[entry.name].lifecycle.start(BY, 0, lambda: True)
