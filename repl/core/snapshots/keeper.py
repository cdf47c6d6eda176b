"""This node's snapshot area: loading it, saving blocks, cutting, and giving it up.

`Keeper` closes and opens the gate. It keeps three rules of `docs/internals/snapshots.md`:

- The save-first rule: a write waits at the gate until its block's old content is durable.
- The cut rule: a snapshot is added while no write can pass, and after a sync of the backing.
- The give-up rule: writes pass unsaved only once the volume record no longer names the area.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.outbox import MapName
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.snapshot_index import IMAGE, Snapshot, SnapshotIndex
from repl.core.model.snapshot_jobs import Holdings, SnapshotJob, SnapshotResult, Span, Work
from repl.core.model.timeouts import PAUSE_S
from repl.core.snapshots.guard import SaveGuard
from repl.core.snapshots.state import SnapshotState
from repl.core.state.volume_state import VolumeState
from repl.messages.wording.reasons import Reason, quoted, reason

#: Writes wait this long for the area's disk, if the volume's own disks work meanwhile.
HANG_S = 10.0
#: An area that has not ended a job for this long gets no cut, because writes would wait for it.
STUCK_S = 2.0
#: The time between two checks of the free space, and two updates of the volume record.
TIDY_INTERVAL_S = 2.0
#: An open save takes no blocks after this time, because only its end reports the area's state.
OPEN_S_MAX: Final = 0.5
#: The share of the limit from which the operator is warned.
LOW_SHARE: Final = 0.8

Then = Callable[[SnapshotResult], None]


class Keeper:
    """The area of one volume on this node."""

    def __init__(self, volume: VolumeState, state: SnapshotState, guard: SaveGuard) -> None:
        self._volume = volume
        self._state = state
        self._guard = guard
        self._gate = volume.gate
        #: The limit on the area's space. With 0, this node keeps no snapshots.
        self.bytes_max = 0
        #: The target of a rollback, or 0.
        self.pinned_id = 0
        self.is_fetching = False
        self.holdings = Holdings()
        self.is_loading = False
        #: Why snapshots were last given up; None once one is taken, or all are fetched.
        self.last_loss: Reason | None = None
        #: Damage or a failing disk has cost a snapshot, which an absent replica may still have.
        self.has_lost_to_fault = False
        #: The number of losses.
        self.losses = 0
        #: The error of a shortage in the process or the machine, while a job waits for its end.
        self.shortage = ""
        #: Why the last `Edit` was declined, or "", and when to try the next.
        self._edit_error = ""
        self._edit_due_s = volume.now
        self._area_id = volume.record.snapshots_id
        self._number = 0
        #: The jobs that have not ended, by number.
        self._jobs: dict[int, tuple[SnapshotJob, Then | None]] = {}
        #: What runs while the gate is closed.
        self._procedure = Procedure()
        #: The cuts that are running or waiting, each with what gets its error or "".
        self._cuts: deque[tuple[Snapshot, Callable[[str], None]]] = deque()
        #: How long no job has ended although one runs, and how long writes have waited for that.
        self._silent_s = self._waited_s = 0.0
        self._ticked_s = self._tidied_s = volume.now
        self._was_low = False
        self._open_until_s = 0.0

    def open(self, *, has_crashed: bool, is_doubted: bool) -> None:
        """Load the area that the record names. Call it once, before the first write."""
        volume, record = self._volume, self._volume.record
        if not self._area_id:
            return
        if has_crashed:
            # The change map is stored only before an intent is cleared.
            volume.intents.mark_suspects_in(volume.maps.changed)
        self._gate.close()
        volume.coverage.track_outgoing(True)
        self.is_loading = True
        load = jobs.Load(record.snapshots_serial, record.snapshots_length, is_doubted)
        self._procedure.start(self._load(load, record.inconsistent))

    def _load(self, load: jobs.Load, was_inconsistent: bool) -> Steps:
        loaded: Awaited[SnapshotResult] = Awaited()
        self.submit(load, loaded.set)
        yield loaded
        self.is_loading = False
        images = [each.id for each in self.index.snapshots if each.kind == IMAGE]
        has_image = was_inconsistent and images and images[-1] not in self.suspect_ids
        self._state.image_id = images[-1] if has_image else 0

    def configure(self, bytes_max: int) -> None:
        """Take the limit. The first call also removes the files of an area that was given up."""
        self.bytes_max = bytes_max
        # A fresh record may only stand in for one on a disk that is not mounted.
        if not (self._state.keeps_snapshots or self._area_id or self._volume.record.fresh):
            self.submit(jobs.Purge())
        self._state.keeps_snapshots = True

    # Queries.

    @property
    def index(self) -> SnapshotIndex:
        return self.holdings.index

    @property
    def suspect_ids(self) -> tuple[int, ...]:
        """The snapshots to which the suspect rule applies. See `suspicion.py`."""
        if self._volume.record.everything_suspect:
            return tuple(each.id for each in self.index.snapshots)
        return self.index.suspect

    @property
    def is_changing(self) -> bool:
        """Whether a job that changes the area has not ended."""
        return any(not isinstance(job.work, jobs.Read) for job, _then in self._jobs.values())

    @property
    def has_area(self) -> bool:
        return bool(self._area_id)

    @property
    def is_busy(self) -> bool:
        """Whether the gate is closed. The snapshot index may then be about to change."""
        return self._gate.is_closed

    @property
    def is_stuck(self) -> bool:
        return self._silent_s >= STUCK_S

    @property
    def why_stuck(self) -> Reason:
        """The reason why the area takes no change."""
        if error := self.shortage or self._edit_error:
            return self._volume.reason("area-short", error=error)
        return self._volume.reason("area-stuck")

    @property
    def may_edit(self) -> bool:
        """Whether no `Edit` runs, and none was declined a moment ago."""
        return self._volume.now >= self._edit_due_s and not self.is_running(jobs.Edit)

    @property
    def limit_bytes(self) -> int:
        """The space that the area can have: the limit, or less on a filesystem that is fuller."""
        if not self._area_id:
            return self.bytes_max
        return min(self.bytes_max, self.holdings.used_bytes + self.holdings.free_bytes)

    @property
    def is_low(self) -> bool:
        """Whether snapshots will soon be given up for lack of room."""
        has_named = any(each.name for each in self.index.snapshots)
        return has_named and self.holdings.used_bytes >= LOW_SHARE * self.limit_bytes

    def is_save(self, number: int) -> bool:
        """Return whether the running job with this number is a save."""
        return isinstance(self._jobs[number][0].work, jobs.Save)

    def is_running(self, kind: type) -> bool:
        """Return whether a job of this kind has not ended."""
        return any(isinstance(job.work, kind) for job, _then in self._jobs.values())

    # Jobs.

    def submit(self, work: Work, then: Then | None = None) -> None:
        """Give the data path a job. `then` gets its result, also if the area is given up."""
        self._volume.outbox.add_snapshot_job(self._new_job(work, then))

    def _new_job(self, work: Work, then: Then | None) -> SnapshotJob:
        self._number += 1
        job = SnapshotJob(self._number, self._area_id, work, self.bytes_max, self.pinned_id)
        self._jobs[job.number] = job, then
        return job

    def on_job_done(self, number: int, result: SnapshotResult) -> None:
        job, then = self._jobs.pop(number)
        if not isinstance(job.work, jobs.Read):
            self._silent_s = self._waited_s = 0.0
        if isinstance(job.work, jobs.Purge):
            if result.error:
                self._volume.note("warning", f"old snapshots were not removed: {result.error}")
        elif job.area_id != self._area_id:
            result = SnapshotResult(error=result.error or "the snapshots had to be deleted")
        elif result.holdings is not None:
            self._take(result.holdings, result.given_up)
            if isinstance(job.work, jobs.Edit):
                self._edit_error = result.error
                self._edit_due_s = self._volume.now + (TIDY_INTERVAL_S if result.error else 0.0)
            if isinstance(job.work, jobs.Save):
                assert not result.error, "save-first rule: a failed save lets writes pass"
                self._gate.on_saved()
        elif not isinstance(job.work, jobs.Read):
            self.give_up(quoted(result.error))
        if then is not None:
            then(result)

    def set_shortage(self, error: str) -> None:
        """Take the error for whose end a job waits, or ""."""
        if error and not self.shortage:
            self._volume.emit("SNAPSHOTS_WAITING", error=error)
        self.shortage = error

    def on_job_moved(self, number: int, result: SnapshotResult) -> None:
        self._silent_s = self._waited_s = 0.0
        if self._jobs[number][0].area_id == self._area_id and result.holdings is not None:
            self._take(result.holdings, result.given_up)

    def _take(self, holdings: Holdings, given_up: tuple[tuple[Snapshot, str], ...]) -> None:
        volume, before = self._volume, self.index
        self.holdings = holdings
        if holdings.index is before:
            return
        volume.outbox.changed = True
        if holdings.index.live is None:
            self._gate.stop_saving()
        for snapshot, damage in given_up:
            cause = reason("snapshot-broken", damage=damage) if damage else self._no_room()
            if snapshot.name:
                self.has_lost_to_fault |= bool(damage)
                self._note_loss(volume.reason("SNAPSHOT_GIVEN_UP", name=snapshot.name, why=cause))
                volume.emit("SNAPSHOT_GIVEN_UP", name=snapshot.name, why=cause.why)
            elif snapshot.id == self._state.image_id:
                volume.emit("RESYNC_IMAGE_LOST", why=cause.why)
        if holdings.index.find(self._state.image_id) is None:
            self._state.image_id = 0

    def _no_room(self) -> Reason:
        if self.limit_bytes < self.bytes_max:
            return self._volume.reason("area-filesystem-full")
        return self._volume.reason("snapshots-at-limit", limit_bytes=self.limit_bytes)

    def _note_loss(self, cause: Reason) -> None:
        self.last_loss = cause
        self.losses += 1

    def on_lost_elsewhere(self, snapshot: Snapshot) -> None:
        """Record that the only copy of a snapshot has gone with the peer's former replica."""
        self._note_loss(self._volume.reason("SNAPSHOT_GONE", name=snapshot.name))
        self._volume.emit("SNAPSHOT_GONE", name=snapshot.name)

    def forget_loss(self) -> None:
        """End the warning, because this node has fetched all that its peer has."""
        self.last_loss = None

    # Cutting.

    def cut(self, snapshot: Snapshot, then: Callable[[str], None]) -> None:
        """Add a snapshot of the backing as it is, and call `then` with the error or with "".

        No write may be between the gate and the data path. All later ones wait until the end.
        """
        if self._volume.record.everything_suspect:
            then(reason("backing-untrusted").why)
            return
        if not self.bytes_max or self.is_stuck:
            then((self.why_stuck if self.is_stuck else self._volume.reason("snapshots-off")).why)
            return
        self._gate.close()
        self._volume.coverage.track_outgoing(True)
        self._cuts.append((snapshot, then))

    def keep_image(self) -> None:
        """Keep the replica's content while a resync makes it inconsistent."""
        volume = self._volume
        if volume.record.fresh or volume.record.inconsistent or not self.bytes_max:
            return
        order = max((each.order for each in self.index.snapshots), default=0) + 1
        image = Snapshot(
            volume.random_id(), order, "", IMAGE, volume.wall_clock_s, volume.size_bytes
        )

        def kept(error: str) -> None:
            self._state.image_id = 0 if error else image.id
            if error:
                volume.emit("RESYNC_IMAGE_LOST", why=error)

        self._state.image_id = 0
        self.cut(image, kept)

    def _cut(self, snapshot: Snapshot) -> Steps:
        volume, gate = self._volume, self._gate
        yield lambda: not gate.is_saving
        synced: Awaited[None] = Awaited()
        volume.syncs.request(synced.end)
        # The sync of a failed replica never ends.
        yield lambda: synced() or volume.record.everything_suspect
        if volume.record.everything_suspect:
            self._fail_cuts(reason("backing-untrusted"))
            return
        assert gate.is_closed and not gate.is_saving, "cut rule: a write could pass"
        if is_first := not self._area_id:
            self.submit(jobs.Purge())  # the areas of a former replica
        self._area_id = self._area_id or volume.random_id()
        done: Awaited[SnapshotResult] = Awaited()
        self.submit(jobs.Cut(snapshot, volume.maps.changed.copy()), done.set)
        yield done
        if is_first or not (done.value.error or snapshot.kind == IMAGE):
            volume.commits.empty(MapName.CHANGED)
            gate.mark_again()
        self._update_record()
        stored: Awaited[None] = Awaited()
        volume.commits.request(stored.end)
        yield stored
        if snapshot.name and not done.value.error:
            self.last_loss = None
        self._cuts.popleft()[1](done.value.error)

    def _update_record(self) -> None:
        """Record how far the area has come, so that an older state of it is noticed."""
        record = self._volume.record
        state = self._area_id, self.index.serial, self.holdings.length
        self._volume.change_record(record.with_snapshots(*state))

    # Giving up.

    def give_up(self, cause: Reason | None) -> None:
        """Lose every snapshot and bookmark without the help of their disk. None: there is none."""
        volume = self._volume
        if not self._area_id:
            return
        count = sum(bool(each.name) for each in self.index.snapshots)
        if cause is not None and (count or self.index.bookmarks or self.is_loading):
            self.has_lost_to_fault |= bool(count) or self.is_loading
            self._note_loss(volume.reason("SNAPSHOTS_LOST", why=cause))
            volume.emit("SNAPSHOTS_LOST", why=cause.why, count=count)
        elif cause is not None and self._state.image_id:
            volume.emit("RESYNC_IMAGE_LOST", why=cause.why)
        self._gate.close()
        self._area_id, self.holdings, self.is_loading = 0, Holdings(), False
        self.shortage = self._edit_error = ""
        self._state.image_id, volume.outbox.changed = 0, True
        self._update_record()
        self._procedure.abort()
        self._procedure.start(self._forget())
        self._fail_cuts(cause or reason("changing"))

    def _forget(self) -> Steps:
        volume = self._volume
        stored: Awaited[None] = Awaited()
        volume.commits.request(stored.end)
        yield stored
        assert not volume.commits.stored.snapshots_id, "give-up rule: the record names the area"
        # Any earlier, a crash would leave a record that names missing files, which is a loss.
        self.submit(jobs.Purge())
        self._gate.forget_saves()

    def _fail_cuts(self, cause: Reason) -> None:
        cuts, self._cuts = self._cuts, deque()
        for _snapshot, then in cuts:
            then(cause.why)

    # Each turn, and each tick.

    def poll(self) -> None:
        """Go on with what the closed gate waits for, and then open it."""
        volume, gate = self._volume, self._gate
        while gate.is_closed:
            self._procedure.advance()
            if self._procedure.is_running:
                return
            if self._cuts:
                self._procedure.start(self._cut(self._cuts[0][0]))
            else:
                gate.open(tracks=self.has_area, saves=self.index.live is not None)
        if volume.coverage.has_outgoing and self.index.live is None:
            volume.coverage.track_outgoing(False)
        if not volume.record.inconsistent or volume.record.everything_suspect:
            self._state.image_id = 0
        if self._area_id and not (self.index.links or self.index.bookmarks):
            self.give_up(None)
            self._procedure.advance()
        elif self.holdings.has_work:
            self._tidy()

    def start_save(self) -> None:
        """Save the blocks that this turn's writes wait for."""
        if (save := self._gate.take()) is not None:
            self.submit(self._guard.with_covers(save, self.index))

    # The open save. The lane calls these in its run.

    def open_save(self) -> SnapshotJob | None:
        """Return a save to which the lane can add blocks, or None. The caller carries it out."""
        save = self._gate.take_open()
        if save is None:
            return None
        self._open_until_s = self._volume.now + OPEN_S_MAX
        return self._new_job(save, None)

    def add_to_save(self, number: int, spans: list[Span]) -> jobs.Addition | None:
        """Return what an open save must do for these writes, or None if it takes no more."""
        job, _then = self._jobs[number]
        if self._gate.is_closed or self._volume.now > self._open_until_s:
            return None
        if job.bytes_max != self.bytes_max or job.pinned_id != self.pinned_id:
            return None
        blocks = self._gate.whole_blocks(spans)
        return blocks, self._guard.covers(blocks, [], self.holdings.index)

    def on_batch_saved(self, number: int, blocks: list[Span]) -> None:
        """Let the writes pass whose blocks an open save has made durable."""
        job, _then = self._jobs[number]
        if job.area_id == self._area_id:
            self._silent_s = self._waited_s = 0.0
            self._gate.on_batch_saved(blocks)

    def _tidy(self) -> None:
        # The area may be on the disk that has failed, and an error there would cost it.
        if not (self.is_running(jobs.Tidy) or self._volume.failed):
            self.submit(jobs.Tidy(bool(self._volume.full), self.is_fetching))

    def tick(self) -> None:
        volume = self._volume
        passed_s, self._ticked_s = min(volume.now - self._ticked_s, PAUSE_S), volume.now
        if self.is_changing:
            self._silent_s += passed_s
            # A cut holds requests back before they reach the gate. A load does not.
            is_held = self._gate.is_wanted if self.is_loading else self._gate.is_closed
            is_awaited = is_held or self._gate.is_saving or self._state.is_mark_awaited
            is_awaited &= not volume.failed  # it takes no write
            # A disk that the volume shares is a matter of its fitness, and may recover.
            self._waited_s += passed_s if is_awaited else 0.0
            self._waited_s = 0.0 if volume.health.is_disk_lagging else self._waited_s
        if self.shortage and (self._waited_s >= HANG_S or not self.bytes_max):
            self.give_up(reason("area-short-too-long", error=self.shortage))
        elif self._waited_s >= HANG_S:
            self.give_up(reason("area-hangs", waited_s=HANG_S))
        if self._area_id and not self.is_busy and volume.now - self._tidied_s >= TIDY_INTERVAL_S:
            self._tidied_s = volume.now
            self._tidy()
            self.note_progress()
        if (is_low := self.is_low) and not self._was_low:
            used_bytes, limit_bytes = self.holdings.used_bytes, self.limit_bytes
            volume.emit("SNAPSHOT_SPACE_LOW", used_bytes=used_bytes, limit_bytes=limit_bytes)
        self._was_low = is_low

    def note_progress(self) -> None:
        """Update the volume record, unless the area is changing or the volume is closed."""
        if not (self.is_busy or self._volume.record.clean):
            self._update_record()
