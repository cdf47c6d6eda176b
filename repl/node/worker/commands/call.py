"""What a handler in the worker works with: the volume, and the ways to ask its core."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from functools import cached_property, partial
from typing import Final, TypeVar

from repl.api.commands import JsonObject
from repl.core import queries
from repl.core.actions import VolumeAction
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.messages.errors import NoSuchThing, Refused
from repl.node.clock import volume_now_s
from repl.node.handlers import Handlers
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.volume import LongAction, ServedVolume, resolve

#: A command is retried for this long before a transient refusal is returned to the caller.
TRANSIENT_WAIT_S: Final = 5.0
TRANSIENT_STEP_S: Final = 0.1
TRANSIENT_CODES: Final = frozenset(
    {"PROMOTE_HANDSHAKE", "PROMOTE_SETTLING", "PROMOTE_UNRECORDED", "VOLUME_BUSY"}
)
#: How long one request waits for a long action, and how long its verdict waits for the next.
FOLLOW_S: Final = 1.0
KEPT_S: Final = 10.0

T = TypeVar("T")


class Call:
    """One run of a command. `is_wanted` is false once a caller that the command needs has left."""

    def __init__(self, served: ServedVolume, is_wanted: Callable[[], bool]) -> None:
        self.served = served
        self.is_wanted = is_wanted
        #: "VOLUME on NODE", for use in messages.
        self.here = f"{served.name} on {served.node}"

    @cached_property
    def data_path(self) -> DataPath:
        """Raises the volume's error if it is not open. A command never passes to a later core."""
        return self.served.require_open()

    @property
    def volume(self) -> Volume:
        return self.data_path.volume

    async def ask(self, action: VolumeAction) -> Verdict:
        """Give the core an action, and return its verdict."""
        answered: asyncio.Future[Verdict] = asyncio.get_running_loop().create_future()
        self.data_path.command(action, partial(resolve, answered))
        return await answered

    def begin(self, key: Hashable, action: VolumeAction) -> LongAction:
        """Begin a long action, or return the one with an equal key whose verdict nobody has got.

        The action goes on if the caller leaves.
        """
        jobs, loop = self.served.jobs, asyncio.get_running_loop()

        async def carry_out() -> tuple[Verdict, int]:
            verdict = await retry(lambda: self.ask(action))
            return verdict, self.volume.query(queries.write_number)

        if key not in jobs:
            job = jobs[key] = LongAction(key, loop.create_task(carry_out()))
            job.task.add_done_callback(lambda _: loop.call_later(KEPT_S, self._forget, job))
        return jobs[key]

    async def follow(self, job: LongAction) -> Verdict | None:
        """Return the verdict of a long action, or None after `FOLLOW_S` while it runs."""
        await asyncio.wait([job.task], timeout=FOLLOW_S)
        if not job.task.done():
            return None
        self._forget(job)
        return job.task.result()[0]

    def is_outdated(self, job: LongAction) -> bool:
        """Return whether a long action has succeeded, and the volume was written since."""
        if not job.task.done():
            return False
        verdict, write_number = job.task.result()
        return verdict.ok and write_number != self.volume.query(queries.write_number)

    def _forget(self, job: LongAction) -> None:
        if self.served.jobs.get(job.key) is job:
            del self.served.jobs[job.key]


handles: Final = Handlers[Call]()


async def retry(
    attempt: Callable[[], Awaitable[T]],
    is_current: Callable[[], bool] = lambda: True,
    timeout_s: float = 0.0,
    is_transient: Callable[[str], bool] = TRANSIENT_CODES.__contains__,
) -> T:
    """Repeat an attempt while it returns a transient refusal, and return its last result.

    Gives up after `timeout_s` or `TRANSIENT_WAIT_S`, whichever is longer.

    is_current: returns False once the command is obsolete, because it was undone or abandoned.
    """
    deadline_s = volume_now_s() + max(TRANSIENT_WAIT_S, timeout_s)
    while True:
        found = await attempt()
        if not isinstance(found, Verdict) or found.ok or not is_transient(found.code):
            return found
        await asyncio.sleep(TRANSIENT_STEP_S)
        # Check after the sleep, because a process pause of any length may have happened in it.
        if volume_now_s() > deadline_s or not is_current():
            return found


def require_granted(what: str, verdict: Verdict) -> JsonObject:
    """Return the result of a granted command. Else raise Refused, or NoSuchThing."""
    if not verdict.ok:
        family = NoSuchThing if verdict.code.startswith("NO_SUCH_") else Refused
        # The reason goes only in the "Why" line. It can be long, and is hard to read if repeated.
        next_step = verdict.advice or "replctl status"
        raise family(f"{what}.", verdict.reason, next_step, code=verdict.code)
    return {"reason": verdict.reason}
