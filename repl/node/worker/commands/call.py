"""What a handler in the worker works with: the volume, and the ways to ask its core."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from functools import cached_property, partial
from typing import Final, TypeVar

from repl.api.commands import RESULT_KEPT_S, JsonObject
from repl.core import queries
from repl.core.actions import VolumeAction
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.messages.errors import NoSuchThing, Refused
from repl.node.clock import volume_now_s
from repl.node.handlers import Handlers
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.volume import ServedVolume, resolve

#: A command is retried for this long before a transient refusal is returned to the caller.
TRANSIENT_WAIT_S: Final = 5.0
TRANSIENT_STEP_S: Final = 0.1
TRANSIENT_CODES: Final = frozenset(
    {"PROMOTE_HANDSHAKE", "PROMOTE_SETTLING", "PROMOTE_UNRECORDED", "VOLUME_BUSY"}
)
#: How long one request waits for a long action.
FOLLOW_S: Final = 1.0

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

    async def follow(
        self, key: Hashable, action: VolumeAction, if_overwritten: Verdict | None = None
    ) -> Verdict | None:
        """Return the verdict of a long action, or None after `FOLLOW_S` while it runs.

        The action goes on if the caller leaves. A later call with an equal key waits for it again.

        if_overwritten: it replaces a success that has waited for this call while the volume was
        written. That call may be a new request, for which the success is no longer true.
        """
        jobs, loop = self.served.jobs, asyncio.get_running_loop()

        def forget() -> None:
            if jobs.get(key) is job:
                del jobs[key]

        def write_number() -> int:
            return 0 if if_overwritten is None else self.volume.query(queries.write_number)

        async def carry_out() -> tuple[Verdict, int]:
            verdict = await retry(lambda: self.ask(action))
            return verdict, write_number()

        if key not in jobs:
            jobs[key] = loop.create_task(carry_out())
            jobs[key].add_done_callback(lambda _: loop.call_later(RESULT_KEPT_S, forget))
        job = jobs[key]
        has_waited = job.done()
        await asyncio.wait([job], timeout=FOLLOW_S)
        if not job.done():
            return None
        forget()
        verdict, number = job.result()
        is_outdated = verdict.ok and has_waited and number != write_number()
        return if_overwritten if is_outdated else verdict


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
