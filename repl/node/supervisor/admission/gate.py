"""Keeping the daemon from its work until this machine is known to be the node."""

from __future__ import annotations

import asyncio
import contextlib

from repl.cluster.setup.standing import Standing
from repl.node.supervisor.admission.examiner import Examiner
from repl.node.supervisor.admission.held_daemon import HeldDaemon
from repl.node.supervisor.process import systemd
from repl.node.supervisor.process.state_dir import StateDirLock
from repl.node.supervisor.reload.hangups import Hangups
from repl.node.tasks import Tasks


async def admit(examiner: Examiner, hangups: Hangups, stop_asked: asyncio.Event) -> bool:
    """Wait until this machine is the node. Return False after a stop. Raises ReplError."""
    if examiner.config.node.listen is None:  # no other node knows this one
        return True
    with contextlib.closing(StateDirLock(examiner.config.node.state_dir)):
        if await examiner.examine() is Standing.NODE:
            return True
        holding = asyncio.create_task(_hold(examiner, hangups))
        stopping = asyncio.create_task(stop_asked.wait())
        await asyncio.wait([holding, stopping], return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        holding.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await holding
    return not stop_asked.is_set()


async def _hold(examiner: Examiner, hangups: Hangups) -> None:
    # Otherwise systemd would hold the boot up, and then kill the daemon.
    systemd.notify("READY=1\nSTATUS=This machine may be a clone. See: replctl status")
    while examiner.standing is not Standing.NODE:
        config = examiner.config
        daemon = HeldDaemon(examiner)
        tasks = Tasks()
        tasks.start(hangups.serve(daemon.reload), "reload on SIGHUP")
        try:
            await daemon.hold()
        finally:
            await tasks.close()
        if examiner.config is not config:  # the last verdict may be on the former files
            await examiner.examine()
