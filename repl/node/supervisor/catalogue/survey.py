"""Asking the nodes of a volume for the facts that a preview needs."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Collection

from repl.api.commands import BackupForecast
from repl.api.schema import conform
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests.consequences import Listing, Seen, uses_in
from repl.cluster.catalogue.requests.expiry import Forecast, weaker_schedule, without_grace
from repl.messages.errors import ReplError
from repl.messages.expiry import ExpiryStatus
from repl.node.supervisor.catalogue.inquiry import Inquiry


async def survey(
    inquiry: Inquiry, volume: VolumeEntry, *, with_snapshots: bool, skipped: Collection[str] = ()
) -> Seen:
    """Ask the nodes of a volume's replicas what uses it, and perhaps which snapshots they hold.

    skipped: nodes that count as silent without a question, which would only take time.
    """
    asked = [node for node in volume.nodes if node not in skipped]
    found = await inquiry.answers(volume, asked)
    answers = {node: found.get(node) for node in volume.nodes}
    if not with_snapshots:
        return Seen(uses=uses_in(answers))

    async def listing_of(node: str) -> Listing | None:
        # A listing may take much longer than an answer, so a silent node is not asked again.
        return None if answers[node] is None else await inquiry.snapshots(volume, node)

    listings = await asyncio.gather(*map(listing_of, volume.nodes))
    by_node = dict(zip(volume.nodes, listings, strict=True))
    undo_versions = {node: each.undo_versions for node, each in answers.items() if each}
    return Seen(by_node, uses_in(answers), int(time.time()), undo_versions)


async def forecast(
    inquiry: Inquiry, view: ClusterView, old: VolumeEntry, new: VolumeEntry
) -> Forecast | None:
    """Ask the volume's nodes which backups a change would delete. None if it can delete none."""
    if (schedule := weaker_schedule(old, new)) is None:
        return None
    command = BackupForecast(store=schedule.store, keep=json.dumps(dict(schedule.keep)))
    with_period = BackupForecast(**vars(command), every_s=schedule.every_s)
    asked_at_s = int(time.time())
    answers: list[list[ExpiryStatus]] = []
    failures: list[str] = []

    async def ask(node: str) -> None:
        if without_grace(view, old, new, [node]):
            failures.append(f"{node} cannot tell before it is upgraded")
        elif not view.is_up(node):
            failures.append(f"{node} is down")
        else:
            question = command if view.lacking_periods([node]) else with_period
            try:
                found = await inquiry.run(node, question, old.name)
            except ReplError as error:
                failures.append(f"on {node}: {error.what.rstrip('.')}: {error.why}")
            else:
                answers.append([conform(ExpiryStatus, each) for each in found["expiring"]])

    # Both are asked, because a store may be a directory that only one of them has.
    await asyncio.gather(*map(ask, old.nodes))
    if not answers:
        return Forecast(schedule, asked_at_s, None, "; ".join(sorted(failures)))
    longest = max(answers, key=lambda groups: sum(each["count"] for each in groups))
    return Forecast(schedule, asked_at_s, longest)
