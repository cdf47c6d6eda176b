"""The last part of a verify of the whole volume: each node checks its snapshots' saved blocks.

It begins when the run's cursor has reached its end. The leader finishes the run once all listings
name it as checked. So the run's limits, and an order to stop, hold for this part too.
"""

from __future__ import annotations

from typing import Final

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.snapshot_jobs import SnapshotResult
from repl.core.model.verify_results import VerifyRun
from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.keeper import Keeper
from repl.core.state.volume_state import VolumeState
from repl.core.verify.verification import Verification

#: A heal waits this long for the fetch of a damaged snapshot to begin.
FETCH_WAIT_S: Final = 30.0
#: Rests end at ticks. The rate limit may make up for so much time.
CATCH_UP_S: Final = 0.5


class SnapshotCheck:
    """The check of this node's snapshots."""

    def __init__(
        self, volume: VolumeState, keeper: Keeper, exchange: Exchange, verification: Verification
    ) -> None:
        self._volume = volume
        self._keeper = keeper
        self._exchange = exchange
        self._verification = verification
        self._procedure = Procedure()
        self._run_id = 0
        #: Where the check goes on if the run that began at `_started_s` is resumed.
        self._started_s = self._cursor = 0

    def is_awaited(self, run: VerifyRun) -> bool:
        """Return whether a node has yet to check its snapshots for a run that is at its end."""
        exchange = self._exchange
        if self._is_due(run):
            return True
        if not _includes_snapshots(run) or run.alone_id:
            return False
        listings = [exchange.theirs] if exchange.is_current else []
        third = self._volume.third
        if third is not None and third.is_established:
            listings.append(exchange.of_third)
        return any(each.snapshots and each.checked not in (None, run.id) for each in listings)

    def _is_due(self, run: VerifyRun) -> bool:
        is_mine = _includes_snapshots(run) and run.alone_id in (0, self._volume.record.node_id)
        has_any = self._keeper.is_loading or bool(self._keeper.index.snapshots)
        return is_mine and has_any and self._exchange.checked != run.id

    def poll(self) -> None:
        run = self._verification.results.running
        if run is None or run.cursor < run.end or not self._is_due(run):
            self._procedure.abort()
        elif run.id != self._run_id or not self._procedure.is_running:
            self._run_id = run.id
            self._procedure.abort()
            self._procedure.start(self._check(run))
        self._procedure.advance()

    def _check(self, run: VerifyRun) -> Steps:
        volume, keeper, exchange = self._volume, self._keeper, self._exchange
        yield lambda: not keeper.is_loading
        if run.started_s != self._started_s:
            self._started_s, self._cursor = run.started_s, 0
        allowed_s = volume.now
        while keeper.index.snapshots:
            began_s, requests = volume.now, self._verification.count_client_requests()
            read: Awaited[SnapshotResult] = Awaited()
            keeper.submit(jobs.Check(self._cursor), read.set)
            yield lambda: read() or not keeper.has_area or keeper.is_stuck  # noqa: B023
            if not read() or read.value.error:
                break
            for snapshot_id, error in read.value.damaged:
                exchange.on_damage(snapshot_id, error, replaces=False)
            if read.value.cursor is None:
                break
            self._cursor = read.value.cursor
            if run.rate_bytes_per_s:
                allowed_s = max(allowed_s, began_s - CATCH_UP_S)
                allowed_s += read.value.count_bytes / run.rate_bytes_per_s
            has_clients = self._verification.count_client_requests() != requests
            if has_clients or volume.budget.has_clients(volume.now):
                rest_s = volume.budget.rest_after(volume.now, volume.now - began_s)
                allowed_s = max(allowed_s, volume.now + rest_s)
            yield lambda: volume.now >= allowed_s  # noqa: B023
        if run.heals and exchange.damaged and not run.alone_id:
            yield from self._heal()
        self._cursor, exchange.checked = 0, run.id

    def _heal(self) -> Steps:
        """Have the peer's snapshots replace the damaged ones, and wait while that goes on."""
        volume, exchange = self._volume, self._exchange

        def is_about_to_fetch() -> bool:
            return exchange.fetched is None and exchange.is_replacing

        exchange.replace_damaged()
        while exchange.is_replacing:
            until_s = volume.now + FETCH_WAIT_S
            yield lambda: not is_about_to_fetch() or volume.now > until_s  # noqa: B023
            if exchange.fetched is None:
                return
            yield lambda: exchange.fetched is None


def _includes_snapshots(run: VerifyRun) -> bool:
    return run.is_whole and not run.source_id
