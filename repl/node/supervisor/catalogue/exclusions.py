"""Asking a volume's nodes for their snapshots before its primary excludes one of three replicas."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.placement.rebuilding import Primary
from repl.cluster.catalogue.requests import exclusion
from repl.cluster.catalogue.requests.consequences import Seen
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.survey import survey

#: The nodes are asked again when their answers are this old.
RENEW_S: Final = 2.0
#: Older answers permit no exclusion.
FRESH_S: Final = 10.0


@dataclass(slots=True)
class _Survey:
    """The last answers about one volume, and the task that renews them."""

    entry_id: int
    task: asyncio.Task[None] | None = None
    seen: Seen | None = None
    seen_s: float = 0.0

    @property
    def age_s(self) -> float:
        return time.monotonic() - self.seen_s


class Exclusions:
    """Applies the rule of `exclusion`. It asks in the background, because a list may be slow."""

    def __init__(self, inquiry: Inquiry) -> None:
        self._inquiry = inquiry
        self._surveys: dict[str, _Survey] = {}

    def checked(
        self, view: ClusterView, old: VolumeEntry, new: VolumeEntry, primary: Primary
    ) -> VolumeEntry | Trouble | None:
        """Return `new` if the primary may write it, and None while the nodes have not answered."""
        removal = exclusion.to_check(view, old, new, primary.report)
        if removal is None:
            return new
        last = self._renewed(old)
        if last.seen is None:
            return None
        if trouble := exclusion.why_waits(removal, last.seen, primary):
            return trouble
        return new if last.age_s <= FRESH_S else None

    def keep_only(self, names: Collection[str]) -> None:
        """Forget the answers about all other volumes."""
        for name in self._surveys.keys() - set(names):
            if (task := self._surveys.pop(name).task) is not None:
                task.cancel()

    def _renewed(self, entry: VolumeEntry) -> _Survey:
        last = self._surveys.get(entry.name)
        if last is None or last.entry_id != entry.id:
            last = self._surveys[entry.name] = _Survey(entry.id)
        is_asking = last.task is not None and not last.task.done()
        if not is_asking and (last.seen is None or last.age_s >= RENEW_S):
            last.task = asyncio.create_task(self._ask(entry, last))
        return last

    async def _ask(self, entry: VolumeEntry, last: _Survey) -> None:
        last.seen = await survey(self._inquiry, entry, with_snapshots=True)
        last.seen_s = time.monotonic()
