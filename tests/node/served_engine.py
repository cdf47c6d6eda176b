"""An engine with real files, primary and without its peer, and NBD clients on socket pairs."""

from __future__ import annotations

import asyncio
import itertools
import socket
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from nbdserver.connection import Connection
from nbdserver.disk.ring import open_ring
from nbdserver.export import ExportInfo
from nbdserver.limits import Limits
from nbdserver.terms import ReplyStyle, Terms
from repl.core import actions
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.disk.replica.open import adopt_replica, open_replica
from repl.node.contexts import contexts_of
from repl.node.worker.datapath.lane.event_loop import WatchedLoop
from repl.node.worker.datapath.loop import DataPath
from tests.nbdserver.raw_client import LoopClient, eventually

SIZE_BYTES = 16 << 20
CONTEXTS = contexts_of(["beta"])
STRUCTURED = Terms(ReplyStyle.STRUCTURED, CONTEXTS)


#: The type of the fixture `run`.
Run = Callable[[Coroutine[Any, Any, None]], None]


class ServedEngine:
    """Made by `primary`."""

    def __init__(self, folder: Path, *, direct: bool, ring: bool) -> None:
        self.loop = asyncio.get_running_loop()
        numbers = itertools.count(1)
        arguments = (str(folder), "r0", SIZE_BYTES, str(folder / "r0.img"), ("beta",))
        open_replica(*arguments, lambda: next(numbers)).close()
        self.files = adopt_replica(*arguments, lambda: next(numbers), discard=False)
        volume = Volume(
            "r0",
            "alpha",
            self.files.record,
            self.files.maps,
            boot_id="test",
            random_id=lambda: next(numbers),
            now_s=time.monotonic(),
            wall_clock_s=int(time.time()),
        )
        self.engine = DataPath(
            self.loop,
            volume,
            self.files,
            on_note=lambda _note: None,
            on_change=lambda: None,
            on_lost=lambda _name, _reason: None,
            on_fatal=lambda reason: None,
            limits=Limits(leave_s=20),
            direct=direct or isinstance(self.loop, WatchedLoop),  # the lane needs it
            ring_for=open_ring if ring else lambda _descriptor, _direct: (None, "a test"),
        )
        self.engine.start()

    @classmethod
    async def primary(
        cls, folder: Path, *, direct: bool = False, ring: bool = True
    ) -> ServedEngine:
        """Without `ring`, all disk work passes the blocking methods of `Backing`."""
        served = cls(folder, direct=direct, ring=ring)
        assert (await served.ask(actions.Adopt())).ok
        verdict = await served.ask(actions.Promote(PromoteRequest()))
        assert verdict.ok, verdict
        return served

    async def ask(self, action: actions.VolumeAction) -> Verdict:
        answered: asyncio.Future[Verdict] = self.loop.create_future()
        self.engine.command(action, answered.set_result)
        return await answered

    def client(self, terms: Terms = STRUCTURED) -> LoopClient:
        ours, theirs = socket.socketpair()
        export = ExportInfo("r0", SIZE_BYTES, can_fast_zero=True, contexts=CONTEXTS)
        self.connection = Connection(self.loop, ours, export, self.engine.clients, terms=terms)
        self.engine.clients.add(self.connection)
        return LoopClient(theirs)

    async def close(self) -> None:
        await eventually(lambda: self.engine.volume.parts.writes.drained, "nothing is in flight")
        self.engine.close()
        self.files.close()
