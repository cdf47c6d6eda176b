"""The daemon of a machine that is not known to be the node.

It opens no volume, starts no service and no backup, and never connects to etcd. It shows why in its
status, refuses every command but a reload, and tells the nodes that it exists.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, Final

import repl
from repl.api.commands import JsonObject, Reload
from repl.api.declaration import Command
from repl.api.problems import problem_status
from repl.api.schema import EventCounts, NodeStatus, ReloadResult, VolumeStatus, conform
from repl.cluster.catalogue.model.encoding import Unreadable
from repl.cluster.setup import home as homes
from repl.cluster.setup.standing import Standing
from repl.config.addresses import Address, parse_address
from repl.config.settings import load_config
from repl.health import health
from repl.health.headline import judge_node
from repl.messages.errors import Refused
from repl.messages.events import event
from repl.messages.steps import Advice, Step
from repl.messages.wording.strangers import ON_A_CLONE
from repl.node.http.event_ring import EVENTS_MAX, EventRing
from repl.node.http.events import EventStreams
from repl.node.http.server import ControlServer
from repl.node.logs import log_event, logger
from repl.node.supervisor import file_work
from repl.node.supervisor.admission import calls
from repl.node.supervisor.admission.examiner import Examiner
from repl.node.supervisor.catalogue import stored
from repl.node.supervisor.listeners.sockets import listen_unix
from repl.node.supervisor.listeners.status_group import OWNER_MODE, StatusGroup
from repl.node.supervisor.listeners.tcp_listener import TcpListener
from repl.node.supervisor.monitoring.event_log import EventFile
from repl.node.tasks import Tasks, set_within
from repl.system import build

#: The pause between two examinations, by the result of the first.
PAUSES_S: Final = {Standing.WAITING: 0.25, Standing.STRANGER: 1.0}
ANNOUNCE_PAUSE_S: Final = 3.0
#: A machine whose address has not come after this long calls itself a stranger.
LATE_S: Final = 60.0


class HeldDaemon:
    """Implements `repl.node.http.server.Backend`. The caller holds the state directory's lock."""

    def __init__(self, examiner: Examiner) -> None:
        self._examiner = examiner
        self._config = examiner.config
        self._event_file = EventFile(self._config.node.state_dir)
        self._events = EventRing(keep=self._event_file.keep)
        self._started_s = time.monotonic()
        self._is_dialled = False
        self._woken = asyncio.Event()
        self._told_code = ""

    async def hold(self) -> None:
        """Answer until the machine is found to be the node, or is reloaded. Raises ReplError."""
        examiner = self._examiner
        async with AsyncExitStack() as stack:
            await self._open(stack)
            while examiner.standing is not Standing.NODE and examiner.config is self._config:
                self._tell()
                await set_within(self._woken, PAUSES_S[examiner.standing])
                self._woken.clear()
                is_dialled = self._is_dialled
                self._is_dialled = False
                await examiner.examine(is_dialled=is_dialled)

    async def _open(self, stack: AsyncExitStack) -> None:
        node = self._config.node
        self._events.resume(*await self._event_file.load(EVENTS_MAX))
        self._event_file.start()
        stack.push_async_callback(self._event_file.close)
        others = await self._other_nodes()
        if node.listen is not None:
            listener = TcpListener(node.listen, "[node] listen", lambda *_event, **_fields: None)
            stack.push_async_callback(listener.close)
            await listener.open()
            senders = {node.name, *others}
            listener.start(partial(calls.watch_dials, node.name, senders, self._on_dialled))
        control = stack.enter_context(listen_unix(node.control, OWNER_MODE, "[node] control"))
        server = ControlServer(control, self, EventStreams(self._events))
        stack.push_async_callback(server.close)
        await StatusGroup(server).apply(self._config)
        await server.start()
        tasks = Tasks()
        stack.push_async_callback(tasks.close)
        for name, addresses in others.items():
            tasks.start(self._announce(name, addresses), f"tell {name} of this stranger")

    async def _other_nodes(self) -> dict[str, Sequence[Address]]:
        found: dict[str, Sequence[Address]] = {}
        with contextlib.suppress(OSError, Unreadable, ValueError):
            catalogue = await file_work.run(stored.load, self._config.node.state_dir)
            for entry in catalogue.nodes if catalogue else ():
                found[entry.name] = [parse_address(entry.address)]
        found |= {name: peer.addresses for name, peer in self._config.peers.items()}
        found.pop(self._config.node.name, None)  # each examination tells that one
        return found

    async def _announce(self, node: str, addresses: Sequence[Address]) -> None:
        while True:
            # The pause comes first: a peer may be about to dial, which would end the doubt.
            await asyncio.sleep(ANNOUNCE_PAUSE_S)
            if self._is_stranger():
                await calls.announce(self._config, node, addresses)

    def _on_dialled(self) -> None:
        self._is_dialled = True
        if not self._examiner.is_elsewhere:  # otherwise its own question would wake it without end
            self._woken.set()

    def _is_stranger(self) -> bool:
        is_late = time.monotonic() - self._started_s > LATE_S
        return self._examiner.standing is Standing.STRANGER or is_late

    def _refusal(self) -> Refused:
        name = self._config.node.name
        address = self._examiner.known_address or "its former address"
        if not self._is_stranger():
            return Refused(
                f"This machine waits for {address}, the address of {name}",
                "it runs nothing until then, because it may be a clone",
                Step(command="ip address"),
                code="ADDRESS_WAITING",
            )
        why = f"it has the files of {name}, and is not the machine at {address}"
        if self._examiner.is_elsewhere:
            why = f"it has the files of {name}, but another machine is that node, at {address}"
        return Refused(
            f"This machine is not {name}, and runs nothing",
            why,
            Advice(
                Advice(ON_A_CLONE).after("if it is a clone"),
                f"if it is the only {name}, give it that address, or confirm it as it is by "
                f"removing {homes.path_of(self._config)}",
            ),
            code="STRANGER",
        )

    def _tell(self) -> None:
        refusal = self._refusal()
        if refusal.code == self._told_code:
            return
        self._told_code = refusal.code
        text = f"{refusal.what}: {refusal.why}. Next: {refusal.advice}"
        fields = {"address": str(self._examiner.known_address or "")}
        note = event(refusal.code, text, fields)
        self._events.add(note.code, note.level, note.text, note.fields)
        log_event(logger("node").bind(node=self._config.node.name), note._asdict())

    # The control API's backend.

    def last_status(self) -> NodeStatus:
        refusal = self._refusal()
        why = f"{refusal.what}: {refusal.why}"
        status: NodeStatus = {
            "node": self._config.node.name,
            "version": repl.__version__,
            "build": build.kind(),
            "nbd": {"socket": None, "listen": None, "tls": self._config.nbd.tls.value},
            "listeners": [],
            "uptime_s": round(time.monotonic() - self._started_s, 1),
            "events": conform(EventCounts, {"last_number": self._events.last_number}),
            "volumes": [],
            "held_back": problem_status(refusal.code, why, refusal.advice),
        }
        findings = [each.to_entry() for each in health.of_node(status)]
        return status | {"health": judge_node(status).to_json(), "findings": findings}

    async def status(self) -> NodeStatus:
        return self.last_status()

    async def status_with(self, _name: str) -> NodeStatus:
        raise self._refusal()

    async def volume(self, _name: str) -> VolumeStatus:
        raise self._refusal()

    async def run(self, command: Command, _name: str, _caller_fd: int | None) -> JsonObject:
        if not isinstance(command, Reload) or command.create or command.remove:
            raise self._refusal()
        return dict[str, Any](await self.reload(command))

    async def reload(self, order: Reload) -> ReloadResult:
        """Read the files again, for the next examination. Raises ReplError."""
        former = self._config
        config = await file_work.run(load_config, former.file, former.chosen_node)
        if (config.node.name, config.node.state_dir) != (former.node.name, former.node.state_dir):
            raise self._refusal()
        if not order.dry_run:
            self._examiner.config = config
            self._woken.set()
        note = "The daemon runs nothing yet. It checks again whether this machine is the node."
        return conform(
            ReloadResult,
            {"file": os.path.abspath(former.file), "dry_run": order.dry_run, "notes": [note]},
        )
