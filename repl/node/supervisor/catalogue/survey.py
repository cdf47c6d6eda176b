"""Asking the nodes of a volume for the facts that a preview needs."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from repl.cluster.catalogue.consequences import Listing, Seen, uses_in
from repl.cluster.catalogue.entries import VolumeEntry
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
    return Seen(dict(zip(volume.nodes, listings, strict=True)), uses_in(answers))
