"""Run the job `MarkDeletions` until each configured store knows of the deletions and renames.

Every node does this for its own stores, from the catalogue's entries. So it needs no record of
its own, outlasts a restart, and covers the deletions that another node or release has made.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from repl.api.jobs import MarkDeletions
from repl.cluster.catalogue.model import fates
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.config.backups import StoreSettings
from repl.config.settings import Config
from repl.messages.errors import ReplError
from repl.messages.fates import Fate
from repl.node.supervisor.backups import child
from repl.node.supervisor.services.backoff import Backoff
from repl.node.tasks import Tasks

LOOK_S: Final = 5.0
#: How long `delete`, `undelete` and `rename` wait for a store.
WAIT_S = 10.0
#: The first and the longest pause after a failure.
RETRY_PAUSES_S: Final = (5.0, 900.0)


@dataclass(slots=True)
class _StoreState:
    known: set[Fate] = field(default_factory=set)
    attempt: asyncio.Task[None] | None = None
    began_s: float = 0.0
    #: What the last attempt was to tell, and why it has failed.
    tried: frozenset[Fate] = frozenset()
    failure: ReplError | None = None
    retry: Backoff = field(default_factory=lambda: Backoff(*RETRY_PAUSES_S, lambda: None))


class DeletionMarker:
    """Tells this node's stores of deletions and undeletes, from `open` to `close`.

    `config` and `view` return the present ones. `emit` takes a volume's name and an event.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        view: Callable[[], ClusterView],
        emit: Callable[..., None],
    ) -> None:
        self._config = config
        self._view = view
        self._emit = emit
        self._tasks = Tasks()
        self._states: dict[StoreSettings, _StoreState] = {}

    def open(self) -> None:
        self._tasks.start(self._watch(), "tell the stores of deleted volumes")

    async def close(self) -> None:
        await self._tasks.close()
        for state in self._states.values():
            state.retry.cancel()

    def fates(self) -> list[Fate]:
        return fates.fates_in(self._view().catalogue)

    async def _watch(self) -> None:
        while True:
            stores = self._config().stores.values()
            due = set(self.fates() if stores else ())
            for store in stores:
                state = self._states.setdefault(store, _StoreState())
                state.known &= due
                if state.attempt is None and state.known != due and not state.retry.is_pending:
                    self._begin(store, state)
            await asyncio.sleep(LOOK_S)

    def _begin(self, store: StoreSettings, state: _StoreState) -> asyncio.Task[None]:
        state.tried = frozenset(self.fates())
        state.began_s = time.monotonic()
        work = self._attempt(store, state)
        state.attempt = self._tasks.start(work, f"tell {store.name} of deleted volumes")
        return state.attempt

    async def _attempt(self, store: StoreSettings, state: _StoreState) -> None:
        job = MarkDeletions(store.url, store.key_file, store.credentials_file)
        try:
            await child.run(Path(self._config().node.control), job)
        except ReplError as error:
            if state.failure is None:
                text = (
                    f"the store {store.name} may not know of a deletion or rename. {_cause(error)}"
                )
                self._emit("", "DELETION_UNMARKED", text, store=store.name, error=error.code)
            state.failure = error
            state.retry.start()
        else:
            state.known |= state.tried
            state.failure = None
            state.retry.reset()
        finally:
            state.attempt = None

    async def notes_on(self, volume: VolumeEntry) -> list[str]:
        """Tell the stores of this deleted, undeleted or renamed volume now, and wait a short time.

        Return a note for each store that has not confirmed it.
        """
        view = self._view()
        fate = fates.fate_of(view.catalogue, view.catalogue.current(volume))
        if fate is None:
            return []
        stores = list(self._config().stores.values())
        whys = await asyncio.gather(*(self._why_unknown(each, fate) for each in stores))
        lacking = {store.name: why for store, why in zip(stores, whys, strict=True) if why}
        for node, report in sorted(view.reports.items()):
            for name in sorted(set(report.stores) - self._config().stores.keys()):
                lacking.setdefault(name, f"It is configured on {node}, and not on this node.")
        return [_note(name, fate, why) for name, why in lacking.items()]

    async def _why_unknown(self, store: StoreSettings, fate: Fate) -> str:
        """Return why the store does not know the fate yet, or "" once it does."""
        state = self._states.setdefault(store, _StoreState())
        has_begun = False
        while fate not in state.known:
            attempt = state.attempt
            if attempt is None and has_begun:
                return _cause(state.failure) if state.failure else "It has not confirmed that."
            if attempt is None:
                attempt = self._begin(store, state)
                has_begun = True
            # It counts from the attempt's start, so a store that hangs delays only one command.
            left_s = state.began_s + WAIT_S - time.monotonic()
            await asyncio.wait([attempt], timeout=max(left_s, 0))
            if not attempt.done():
                return f"It has not answered within {WAIT_S:g} s."
        return ""


def _cause(error: ReplError) -> str:
    return f"{error.what} Why: {error.why}  [{error.code}]"


def _note(store: str, fate: Fate, why: str) -> str:
    if fate.is_deleted:
        news = f"{fate.name} is deleted"
        effect = f"may bring {fate.name} back"
    elif fate.former_names:
        news = f"{fate.name} is renamed"
        effect = "in another cluster may use its former name"
    else:
        news = f"{fate.name} is undeleted"
        effect = f"may leave {fate.name} out"
    return (
        f"The store {store} may not know yet that {news}. {why} The nodes keep trying. Until one "
        f"succeeds, `backup restore --all {store}` {effect}."
    )
