"""Carrying out the core's `GrowthJob`s: on the files in a thread, or by the device's monitor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from nbdserver.disk.threads import IoThreads
from repl.core.model.growth import NOT_BLANK, GrowStep, GrowthJob
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.volume import Volume
from repl.disk.replica import growth
from repl.disk.replica.open import ReplicaFiles
from repl.messages.errors import ReplError
from repl.node.tasks import Tasks


class _Stopped(Exception):
    """The volume is being closed, or the core no longer wants the job."""


class Grower:
    """An executor of `Outbox.growth`. `run_turn` runs a turn that starts with its argument."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        volume: Volume,
        files: ReplicaFiles,
        run_turn: Callable[[Callable[[], None]], None],
    ) -> None:
        self._loop = loop
        self._volume = volume
        self._files = files
        self._run_turn = run_turn
        #: The directory of the control socket, beside which the attachments are recorded.
        self.run_dir = ""
        self._thread: IoThreads | None = None
        self._tasks = Tasks()
        self._is_closed = False
        self._unwanted: GrowthJob | None = None
        #: Where the last check found data. A node that keeps it checks again in every handshake.
        self._found_bytes = 0

    def start(self, job: GrowthJob) -> None:
        """Begin a job. The core hears of its end in a later turn."""
        if job.step is GrowStep.FINISH:
            self._tasks.start(self._finish(job), "grow the device")
            return
        self._thread = self._thread or IoThreads(self._loop, "grow", 1)
        self._thread.run(self._work, job, done=lambda _result, error: self._on_worked(job, error))

    def close(self) -> None:
        """Stop all jobs. Blocks until the files are not used any more."""
        self._is_closed = True
        self._tasks.cancel()
        if self._thread is not None:
            self._thread.close()

    def _work(self, job: GrowthJob) -> None:
        files, size_bytes, progress = self._files, job.size_bytes, partial(self._on_progress, job)
        growth.check_room(files, size_bytes)
        if job.step is GrowStep.PREPARE:
            growth.check_no_data_is_cut(files, self._volume.name, size_bytes, progress)
            growth.prepare(files, size_bytes, progress, needs_zeroes=job.overwrites)
        elif not job.overwrites:
            growth.check_blank(files.backing, size_bytes, progress, self._found_bytes)

    def _on_progress(self, job: GrowthJob, remaining_bytes: int) -> None:
        if self._is_closed or job is self._unwanted:
            raise _Stopped
        self._loop.call_soon_threadsafe(self._report_progress, job, remaining_bytes)

    def _report_progress(self, job: GrowthJob, remaining_bytes: int) -> None:
        if not self._volume.growth.job_moved(remaining_bytes):
            self._unwanted = job

    def _on_worked(self, job: GrowthJob, error: Exception | None) -> None:
        if self._is_closed:
            return
        node, verdict = self._volume.node, granted("")
        if isinstance(error, growth.NoRoom):
            why, next_step = f"on {node}, {error.why}", error.advice.on(node)
            verdict = refused("GROW_NO_ROOM", why, next_step)
        elif isinstance(error, growth.NotBlank):
            self._found_bytes = error.found_bytes
            verdict = refused(NOT_BLANK, f"on {node}, {error.why}", error.advice.on(node))
        elif isinstance(error, _Stopped):
            why = f"on {node}, the check was stopped, and nothing has changed"
            repeat = f"replctl volume grow {self._volume.name} {job.size_bytes}"
            verdict = refused("GROW_INCOMPLETE", why, f"to begin again: {repeat}")
        elif isinstance(error, OSError):
            path = error.filename or self._files.backing.path
            why = f"on {node}, the new space cannot be prepared: {path}: {error.strerror or error}"
            verdict = refused("GROW_NO_ROOM", why, f"on {node}, see: df -h; dmesg | tail")
        elif error is not None:
            raise error
        self._report(job, verdict)

    async def _finish(self, job: GrowthJob) -> None:
        # Imported here, so that a worker does not pay for it at its start.
        from repl.attach.growth_request import grow_attachment

        name, node, text = self._volume.name, self._volume.node, ""
        try:
            if self.run_dir:
                text = await grow_attachment(Path(self.run_dir), name, job.size_bytes)
        except ReplError as error:
            why, next_step = f"on {node}, {error.why}", error.advice.on(node)
            self._report(job, refused(error.code, why, next_step))
        else:
            self._report(job, granted(text and f"On {node}, {text}"))

    def _report(self, job: GrowthJob, verdict: Verdict) -> None:
        self._run_turn(lambda: self._volume.growth.job_done(job.number, verdict))
