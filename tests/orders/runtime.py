"""Virtual time, seeded randomness, and processes that can die, for unchanged asyncio code."""

import asyncio
import contextlib
import contextvars
import os
import secrets
import time
from unittest import mock

#: The process in which the running task lives, and the operator's order that it works for.
PROCESS = contextvars.ContextVar("process", default=None)
ORDER = contextvars.ContextVar("order", default=None)
EPOCH_S = 1_800_000_000


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop that jumps to its next timer."""

    def __init__(self):
        super().__init__()
        self.now_s = 1000.0
        self._selector = self
        self.set_task_factory(self._make_task)

    def time(self):
        return self.now_s

    def select(self, timeout_s):
        assert timeout_s is not None, "every task waits for ever"
        self.now_s += timeout_s
        return []

    def _process_events(self, _events):
        pass

    def _write_to_self(self):
        pass

    @staticmethod
    def _make_task(loop, work, **options):
        task = asyncio.Task(work, loop=loop, **options)
        context = options.get("context")
        if process := PROCESS.get() if context is None else context.get(PROCESS):
            process.tasks[task] = None
            task.add_done_callback(process.tasks.pop)
        return task


class Process:
    """One run of a daemon. With a `fuse`, it calls `on_fuse` after so many lasting steps."""

    def __init__(self, name, on_fuse):
        self.name = name
        self.tasks = {}
        self.is_dead = False
        self.fuse = 0
        self._on_fuse = on_fuse

    def start(self, work):
        context = contextvars.copy_context()
        context.run(PROCESS.set, self)
        return asyncio.get_running_loop().create_task(work, context=context)

    def kill(self):
        self.is_dead = True
        for task in list(self.tasks):
            task.cancel()

    def count_step(self):
        if self.fuse:
            self.fuse -= 1
            if not self.fuse:
                self._on_fuse()


def require_alive():
    """End a task of a dead process before its clean-up can have an effect."""
    if (process := PROCESS.get()) and process.is_dead:
        raise asyncio.CancelledError


def step_done():
    if process := PROCESS.get():
        process.count_step()
    require_alive()


@contextlib.contextmanager
def virtual(loop, dice):
    """Give the product this loop's clock and these dice. Nothing is really synced."""

    def sleep(seconds):
        loop.now_s += seconds

    with contextlib.ExitStack() as stack:
        for owner, name, stand_in in (
            (time, "monotonic", loop.time),
            (time, "time", lambda: EPOCH_S + loop.now_s),
            (time, "sleep", sleep),
            (secrets, "randbits", dice.getrandbits),
            (secrets, "randbelow", dice.randrange),
            (secrets, "token_hex", lambda count: dice.randbytes(count).hex()),
            (os, "fsync", lambda _fd: None),
            (os, "fdatasync", lambda _fd: None),
        ):
            stack.enter_context(mock.patch.object(owner, name, stand_in))
        yield
