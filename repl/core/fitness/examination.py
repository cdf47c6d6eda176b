"""A node's ailments: finding them, and telling the peer. See `docs/internals/fitness.md`.

`Examination` takes the samples of the disks and the supervisor's word, and orders the probes. It
decides nothing about roles. With a `disk_timeout_s` of 0 it watches nothing.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from typing import Final

from repl.core.fitness.state import FitnessState
from repl.core.model import fitness
from repl.core.model.fitness import Ailment, FitnessReport, Probe
from repl.core.model.states import AGREED
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields
from repl.messages.wording.reasons import quoted

PROBE_INTERVAL_S: Final = 5.0
#: The time after a failed probe until the next.
PROBE_RETRY_S: Final = 1.0
#: Disks that have kept stalling for this long are slow.
SLOW_S: Final = 3.0
#: The speed at which a hard disk writes scattered blocks. A sync that is no slower does not stall.
SYNC_BYTES_PER_S_MIN: Final = 400_000
#: The least time for which the supervisor may be silent. It speaks every second.
SUPERVISOR_S_MIN: Final = 4.0
#: Waits are reported in steps of this size, so that a healthy node sends no reports.
WAIT_STEP_S: Final = 0.25


class Examination:
    """The source of both nodes' reports in `FitnessState`, and of what it says about the disks."""

    def __init__(self, volume: VolumeState, state: FitnessState) -> None:
        self._volume = volume
        self._state = state
        self._disk = self._state.disk
        #: What the supervisor has found, and when it last spoke; None before it has.
        self._told: tuple[Ailment, ...] = ()
        self._told_s: float | None = None
        #: When the running probe began, on the volume's clock; None if none runs.
        self._probing_since_s: float | None = None
        self._probed_s = volume.now
        #: When the last probe with a sync began. Only such a probe proves the disks.
        self._synced_s = volume.now
        self._probe_error = ""
        self._syncs_at_probe = 0
        #: By peer: the number of a connection, and the report last sent on it.
        self._sent: dict[str, tuple[int, FitnessReport]] = {}

    # Inputs.

    def on_sample(self, running: Mapping[Hashable, str], ended: int) -> None:
        """Take the data path's running operations, and add the core's own."""
        volume, timeout_s = self._volume, self._volume.timeouts.disk_timeout_s
        commits, syncs, running = volume.commits, volume.syncs, dict(running)
        if commits.running:
            running["commit", commits.running] = "a write of the metadata"
        if syncs.is_running:
            running["sync", syncs.ended] = "a sync"
        if self._probing_since_s is not None:
            running["probe", self._probing_since_s] = "a probe"
        writing_s = syncs.covered_bytes / SYNC_BYTES_PER_S_MIN if syncs.is_running else 0.0
        self._disk.sample(volume.now, running, ended + commits.ended, min(writing_s, timeout_s))
        if not (volume.is_primary or any(peer.phase in AGREED for peer in volume.peers.values())):
            self._disk.forget_stalls()  # a node that returns is judged by its next resync

    def on_space(self, *, is_thin: bool, has_free_space: bool) -> None:
        """Take the last measurement of the backing's filesystem."""
        self._state.is_thin = is_thin
        self._state.has_free_space = has_free_space
        if is_thin and self._volume.full:
            self._state.thin_full_s = self._volume.now

    def on_supervisor(self, ailments: Sequence[Ailment]) -> None:
        """Take the ailments that the supervisor has found."""
        self._told, self._told_s = tuple(ailments), self._disk.clock_s
        self._update()

    def on_supervisor_heard(self, ago_s: float) -> None:
        """Take another sign that the supervisor ran until so long ago."""
        if self._told_s is not None:
            self._told_s = self._disk.clock_s - ago_s

    @property
    def is_probing(self) -> bool:
        return self._probing_since_s is not None

    def on_probe_done(self, error: str) -> None:
        """Take the end of the running probe."""
        assert self._probing_since_s is not None, "no probe runs"
        if not error and self._probing_since_s == self._synced_s:
            self._state.disk_proven_s = self._probing_since_s
        self._probing_since_s, self._probe_error = None, error
        self._update()

    def on_status(self, peer: Peer, fields: Fields) -> None:
        """Take the peer's report from a STATUS frame, if it has one. Raises `PeerError`."""
        if fields.has("ailments"):
            report = FitnessReport.from_fields(fields)
            self._state.received[peer.name] = peer.connection_number, report

    def tick(self) -> None:
        """Judge this node, tell the peers of any change, and order a probe if one is due."""
        self._update()
        if self._probing_since_s is None and self._volume.is_watched and not self._volume.failed:
            self._probe_if_due()

    # The ailments.

    def _update(self) -> None:
        volume, disk = self._volume, self._disk
        trouble = self._disk_trouble()
        ailments = (*filter(None, (trouble, self._lesser_trouble())), *self._told)
        corrupts_data = self._state.corrupts_data
        report = FitnessReport(
            ailments[: fitness.AILMENTS_MAX], corrupts_data=corrupts_data or None
        )
        if volume.is_watched:
            wait_s = math.floor(disk.recent_wait_s / WAIT_STEP_S) * WAIT_STEP_S
            slow_s = None if disk.slow_s is None else math.floor(disk.slow_s)
            has_free_space = self._state.has_free_space
            report = FitnessReport(report.ailments, wait_s, slow_s, has_free_space, corrupts_data)
        self._emit_changes(self._state.report, report)
        volume.outbox.changed |= report.ailments != self._state.report.ailments
        self._state.report, self._state.disk_trouble = (
            report,
            "" if trouble is None else trouble.why,
        )
        for peer in volume.peers.values():
            news, sent = (peer.connection_number, report), self._sent.get(peer.name)
            is_told = volume.is_watched or bool(ailments) or corrupts_data or sent is not None
            has_news = news != sent and is_told
            if peer.phase in AGREED and has_news:
                self._sent[peer.name] = news
                peer.send_status(report.to_json())

    def _disk_trouble(self) -> Ailment | None:
        volume, disk = self._volume, self._disk
        timeout_s = volume.timeouts.disk_timeout_s
        if not volume.is_watched or volume.failed:
            return None
        if disk.wait_s > timeout_s:
            cause = volume.reason("disk-stuck", what=disk.what, limit_s=timeout_s)
            return Ailment(fitness.DISK_STUCK, *cause.words)
        if self._probe_error:
            cause = volume.reason("disk-errors", error=self._probe_error)
            return Ailment(fitness.DISK_ERRORS, *cause.words)
        return None

    def _lesser_trouble(self) -> Ailment | None:
        """Return the worst of the ailments under which the disks still answer."""
        volume, disk = self._volume, self._disk
        if not volume.is_watched:
            return None
        if volume.full:
            return Ailment(fitness.DISK_FULL, *volume.reason("disk-full").words)
        limit_s = max(volume.timeouts.disk_timeout_s, SUPERVISOR_S_MIN)
        if self._told_s is not None and disk.clock_s - self._told_s > limit_s:
            cause = volume.reason("supervisor-silent", limit_s=limit_s)
            return Ailment(fitness.SUPERVISOR_SILENT, *cause.words)
        is_stuck = disk.wait_s > volume.timeouts.disk_timeout_s
        if disk.slow_s is not None and disk.slow_s >= SLOW_S and not is_stuck:
            return Ailment(fitness.DISK_SLOW, *volume.reason("disk-slow").words)
        return None

    def _emit_changes(self, before: FitnessReport, now: FitnessReport) -> None:
        volume = self._volume
        for ailment in now.ailments:
            if not before.has(ailment.code):
                volume.emit("NODE_UNFIT", quoted(ailment.why), ailment=ailment.code)
        if before.ailments and not now.ailments:
            volume.emit("NODE_FIT")

    # Probes.

    def _probe_if_due(self) -> None:
        volume, syncs = self._volume, self._volume.syncs
        interval_s = min(PROBE_INTERVAL_S, volume.timeouts.disk_timeout_s / 2)
        needs_proof = self._may_take_over_soon() and not (self._probe_error or syncs.is_running)
        waited_s = volume.now - self._probed_s
        if needs_proof or waited_s >= (PROBE_RETRY_S if self._probe_error else interval_s):
            has_synced = syncs.ended != self._syncs_at_probe and not needs_proof
            probe = volume.outbox.probe = Probe(syncs=not (has_synced or syncs.is_running))
            self._synced_s = volume.now if probe.syncs else self._synced_s
            self._probing_since_s = self._probed_s = volume.now
            self._syncs_at_probe = syncs.ended

    def _may_take_over_soon(self) -> bool:
        """Whether the primary has fallen silent since the disks were last proven."""
        volume = self._volume
        return not volume.is_primary and any(
            self._state.disk_proven_s <= peer.heard_s < volume.now - volume.lease.length_s / 2
            for peer in volume.peers.values()
            if volume.arbiter_id
        )
