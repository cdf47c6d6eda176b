"""A runner's surroundings, for tests without a daemon."""

import asyncio
import functools

from repl.config.services import parse_service
from repl.node.supervisor.services.group import Group
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import StopReason
from tests.support.services import Scripted

#: A systemctl that knows one unit, whose properties are files.
SYSTEMCTL = """#!/bin/sh
cd "$(dirname "$0")"
case "$*" in
*ActiveState,LoadState*absent.*) echo LoadState=not-found;;
*LoadState*app.service) echo loaded;;
*LoadState*) echo not-found;;
*ActiveState*) cat properties;;
is-system-running) cat system;;
*) echo "$*" | sed 's/--no-ask-password //; s/ -- / /' >>calls;;
esac
"""


class Stage(Scripted):
    """A runner's surroundings."""

    def __init__(self, folder):
        super().__init__(folder)
        self.events = []
        self.is_disturbed = False

    def open(self, *entries):
        """Open a runner. A single letter stands for a scripted service."""
        settings = [parse_service(self.entry(e) if len(e) == 1 else e) for e in entries]
        self.site = site = Site(
            "r0",
            "alpha",
            self.folder / "repld.sock",
            3,
            "",
            lambda: True,
            lambda: StopReason.CLOSING in opened.holds,
            self._emit,
            self.folder / "r0.img",
        )
        opened = Runner(
            settings, site, Group(site.node, None, None, None), lambda: None, self._was_disturbed
        )
        opened.open()
        return opened

    def _emit(self, code, _text, **_fields):
        self.events.append(code)

    async def _was_disturbed(self, _since_s):
        return self.is_disturbed


def in_loop(test):
    """Run a coroutine test, which fails if one of the runner's tasks does."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        failures = []
        with asyncio.Runner() as loop:
            loop.get_loop().set_exception_handler(lambda _, context: failures.append(context))
            loop.run(asyncio.wait_for(test(*args, **kwargs), 60))
        assert not failures

    return run


async def until(condition):
    while not condition():
        await asyncio.sleep(0.01)
