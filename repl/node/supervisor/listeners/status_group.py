"""`[node] status_group`: opens the control socket to a group whose members may only read.

A group that cannot be used is logged, and leaves the socket closed to other users. It never keeps
the daemon from starting, because a directory service may be down at boot.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from repl.config.groups import group_id
from repl.config.settings import Config
from repl.node.http.server import ControlServer
from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.supervisor.reload_steps import Commit

OWNER_MODE: Final = 0o600
GROUP_MODE: Final = 0o660
LOOKUP_TIMEOUT_S: Final = 5.0


class StatusGroup:
    """The group and the mode of the control socket."""

    def __init__(self, server: ControlServer) -> None:
        self._server = server
        self._was_set = False

    async def prepare(self, config: Config, _undo: AsyncExitStack) -> Commit:
        """Take part in a reload, which the group cannot make fail."""
        return partial(self.apply, config)

    async def apply(self, config: Config) -> None:
        """Give the socket to the configured group, or take it away."""
        path, group = config.node.control, config.node.status_group
        try:
            gid = None
            try:
                if group is not None:
                    async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                        gid = await file_work.run(group_id, group)
            finally:
                self._give(path, gid)
        except (ValueError, OSError) as failure:
            why = str(failure) or "the lookup of the group timed out"
            logger("node").warning("[node] status_group is not in effect.", group=group, why=why)

    def _give(self, path: str, gid: int | None) -> None:
        if gid is None:
            if self._was_set:
                os.chmod(path, OWNER_MODE)
            return
        self._was_set = True
        self._server.admit_readers()
        if os.stat(path).st_gid != gid:
            os.chmod(path, OWNER_MODE)
            os.chown(path, -1, gid)
        os.chmod(path, GROUP_MODE)
