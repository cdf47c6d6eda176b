"""One volume in its worker, from open to close: store, core, data path, link and clients.

`ServedVolume` runs operator commands and reports the volume's status. If the volume cannot be
opened, it keeps the error, so that status shows it and `adopt` can fix it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from nbdserver.connection import Connection
from repl.api.placeholders import closed_volume
from repl.api.schema import SpaceStatus, UndoStatus, VolumeStatus
from repl.api.usage import dropping
from repl.core import actions, queries
from repl.core.membership.permits import AskOperator, Manual
from repl.core.model.fitness import SUPERVISOR_SILENT, Ailment
from repl.core.model.liveness import LinkAdvice
from repl.core.model.timeouts import Timeouts
from repl.core.model.undo import Cause
from repl.core.model.verdict import Verdict, operator
from repl.core.volume import Volume
from repl.node.clock import volume_now_s
from repl.node.worker import commands, resync_commands, undo_commands
from repl.node.worker.clients import ClientTally, NegotiatedClient, VolumeClients
from repl.node.worker.commands import VOLUME_COMMANDS
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.failover_link import FailoverLink
from repl.node.worker.growth import ClientSizes, GrowCommand
from repl.node.worker.live_timeouts import LiveTimeouts
from repl.node.worker.peer_link import PeerLink
from repl.node.worker.resync_commands import RESYNC_COMMANDS
from repl.node.worker.verify_commands import VERIFY_COMMANDS
from repl.node.worker_settings import WorkerSettings
from repl.node.writeback_watch import WritebackGuard
from repl.store.backing import is_in_use, write_out
from repl.store.open import Store, adopt_store, open_store
from repl.store.stamp import BackingKind
from repl.system.boot import boot_id
from repl.vocabulary.errors import Refused, ReplError
from repl.vocabulary.events import Note, event

if TYPE_CHECKING:
    from repl.node.worker.forwarding.service import Forwarding

#: How long a clean stop waits for the handover before it proceeds without one.
HANDOVER_TIMEOUT_S = 6.0


class ServedVolume:
    """The volume that a worker process serves."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        *,
        on_change: Callable[[], None],
        on_event: Callable[[Note], None],
        on_watch_fd: Callable[[int], None],
        on_fatal: Callable[[str], None],
        failover_link: FailoverLink | None = None,
    ) -> None:
        self._failover_link = failover_link or FailoverLink(lambda _message: None, None)
        self._loop = loop
        self._settings = settings
        self._on_change = on_change
        self._on_event = on_event
        self._on_fatal = on_fatal
        self.name = settings.volume.name
        self._node = settings.node
        self._link: PeerLink | None = None
        if settings.peer is not None:
            self._link = PeerLink(loop, settings, on_change=on_change, on_event=on_event)
        self._store: Store | None = None
        self._engine: DataPath | None = None
        #: Set once a volume with `export = "any"` has been opened. It then has all clients.
        self._forwarding: Forwarding | None = None
        self._problem: ReplError | None = None
        #: A description of the operator who disconnected the volume from its peer. Empty while the
        #: volume may connect.
        self._cut_by = settings.volume.cut_by or ""
        self._stopping = False
        self._writeback_guard = WritebackGuard(bool(settings.volume.lost_writes), on_watch_fd)
        self._clients = VolumeClients(loop, settings.nbd_limits, settings.nbd_writers)
        self._timeouts = LiveTimeouts(loop, settings, self._set_timeouts)
        self._client_sizes = ClientSizes(self._connections)
        self._grow: GrowCommand | None = None
        self._tally = ClientTally(
            lambda text, fields: self._emit("CLIENTS_CHANGED", text, **fields)
        )

    # Opening and closing.

    def open(self) -> None:
        """Open the store and start the data path. On failure, keep the error for status."""
        volume = self._settings.volume
        try:
            store = open_store(
                self._settings.state_dir,
                self.name,
                volume.size_bytes,
                volume.backing,
                self._settings.peer_names,
                random_id,
            )
        except ReplError as problem:
            before, self._problem = self._problem, problem
            if before is None or before.code != problem.code:
                text = f"{problem.what}: {problem.why}"
                self._emit("VOLUME_NOT_OPENED", text, error=problem.code)
            self._on_change()
            return
        self._serve(store)

    def _serve(self, store: Store, *, discarded_id: int = 0) -> None:
        self._problem, self._store = None, store
        for report in store.reports:
            self._emit("METADATA_DAMAGED", report)
        for code, text in store.warnings:
            self._emit(code, text)
        store.undo.bytes_max = self._settings.volume.undo_bytes_max
        if self._settings.volume.preallocate:
            self._reserve_space(store)
        # Only configured peers are replicated to. Former peers keep their entries in the volume
        # record.
        for name in set(store.maps.dirty) - set(self._settings.peer_names):
            del store.maps.dirty[name]
        core = Volume(
            self.name,
            self._node,
            store.record,
            store.maps,
            boot_id=boot_id(),
            random_id=random_id,
            now_s=volume_now_s(),
            wall_clock_s=int(time.time()),
            timeouts=self._timeouts.current,
            throttle_settings=resync_commands.throttle_settings_of(self._settings.volume.to_json()),
            provider=AskOperator() if self._settings.volume.alone == "ask" else Manual(),
            discarded_id=discarded_id,
            failover=self._settings.failover,
            arming=self._failover_link.inherited_arming(self._settings),
            wide_intents=self._settings.volume.wide_intents,
            trust=store.trust,
        )
        self._engine = DataPath(
            self._loop,
            core,
            store,
            on_note=self._on_note,
            on_change=self._changed,
            on_lost=self._peer_lost,
            on_fatal=self._on_fatal,
            on_message=self._failover_link.for_new_core(),
            limits=self._clients.limits,
            spin=self._settings.volume.spin,
            direct=self._settings.volume.cache == "direct",
        )
        self._engine.grower.run_dir = self._settings.run_dir
        self._grow = GrowCommand(self._engine)
        self._writeback_guard.open(core, store.backing.path)
        self._start_forwarding(self._engine)
        self._engine.verify_host.open(self._settings.state_dir)
        undo_commands.poll(self._engine, store, self._on_event)
        self._engine.start()
        self._update_link()
        self._on_change()

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Take the settings of a reload. Only keys that can change live differ."""
        before, self._settings = self._settings, settings
        self._timeouts.reconfigure(settings)
        self._clients.set_limits(settings.nbd_limits)
        for part in (self._link, self._forwarding):
            if part is not None:
                part.reconfigure(settings)
        if self._engine is not None:
            self._engine.volume.set_failover_policy(settings.failover)
        rate = settings.volume.resync_rate_bytes_max
        if self._engine is not None and rate != before.volume.resync_rate_bytes_max:
            core = self._engine.volume
            throttle = replace(core.query(queries.throttle_settings), rate_bytes_per_s=rate)
            self._engine.command(actions.SetThrottle(throttle))

    def _set_timeouts(self, timeouts: Timeouts) -> None:
        if self._engine is not None:
            self._engine.volume.set_timeouts(timeouts)
        if self._forwarding is not None:
            self._forwarding.backend.set_timeouts(timeouts)

    def _start_forwarding(self, engine: DataPath) -> None:
        if self._forwarding is not None:
            self._forwarding.use(engine)
        elif self._settings.volume.export == "any":
            # Imported here, so that other volumes' workers do not pay for it at their start.
            from repl.node.worker.forwarding.service import Forwarding

            self._forwarding = Forwarding(
                self._loop,
                self._settings,
                engine,
                random_id,
                on_change=self._on_change,
                on_event=self._on_event,
            )
            self._forwarding.enable_link(not self._cut_by)

    def _reserve_space(self, store: Store) -> None:
        """Preallocate the backing. On failure, emit an event and serve the volume anyway."""
        backing = store.backing
        try:
            reserved = backing.reserve(0, backing.size_bytes)
        except OSError as error:
            self._emit("SPACE_NOT_RESERVED", f"preallocate: {backing.path}: {error.strerror}")
            return
        backing.keeps_space = reserved
        if not reserved and backing.kind is BackingKind.FILE:
            self._emit(
                "SPACE_NOT_RESERVED",
                f"preallocate: {backing.path}: its filesystem does not support it",
            )

    async def stop(self, *, resume: bool = False) -> None:
        """Stop cleanly: hand over, sync, and record the clean close in the metadata.

        resume: the volume's services count as a client, although they were stopped already.
        """
        self._stopping = True
        self._update_link()
        engine, names = self._engine, self._client_names()
        if self._forwarding is not None:
            if self._forwarding.backend.gateway.peer_clients:
                names.append("its peer's clients")
            self._forwarding.close()
        if engine is None:
            return
        left: asyncio.Future[Verdict] = self._loop.create_future()
        # Refresh the client list, which `DataPath` updates only once a tick. It decides whether the
        # primary role is resumed after a restart.
        engine.volume.set_clients(names or (["its services"] if resume else []))
        engine.command(actions.Leave(), lambda verdict: _resolve(left, verdict))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(left, HANDOVER_TIMEOUT_S)
        engine.abandon_clients()
        for name in self._settings.peer_names:
            engine.drop_peer(name, "this node is stopping")
        closed: asyncio.Future[None] = self._loop.create_future()
        engine.last_commit(lambda: _resolve(closed, None))
        await closed
        self._close_engine()

    def _close_engine(self) -> None:
        if self._link is not None:
            self._link.use(None)
        if self._engine is not None:
            if self._forwarding is not None:
                self._forwarding.use(None)
            self._engine.close()
            self._engine = None
        if self._store is not None:
            self._store.close()
            self._store = None

    # The link to the peer.

    def _update_link(self) -> None:
        if self._link is not None:
            self._link.use(None if self._cut_by or self._stopping else self._engine)

    def take_peer(self, sock: socket.socket) -> None:
        """Take an incoming peer connection whose preamble the supervisor has checked."""
        if self._link is None:
            sock.close()
        else:
            self._link.take(sock)

    def take_link(self, sock: socket.socket) -> None:
        """Take an incoming forwarding link whose preamble the supervisor has checked."""
        if self._forwarding is None:
            sock.close()
        else:
            self._forwarding.take_link(sock)

    def _changed(self) -> None:
        if self._engine is not None:
            self._client_sizes.update(self._engine.volume)
        if self._link is not None:
            self._link.on_volume_changed()
        if self._forwarding is not None:
            self._forwarding.on_volume_changed()
        self._on_change()

    def _peer_lost(self, name: str, reason: str) -> None:
        assert self._link is not None
        self._link.on_lost(name, reason)

    def take_register_result(self, message: dict[str, Any]) -> None:
        """Take the supervisor's answer to a request for the arbiter."""
        self._failover_link.on_result(self._engine, message)

    def take_ailments(self, ailments: list[Ailment]) -> None:
        """Take what the supervisor has found, which also shows that it runs."""
        if self._engine is not None:
            self._engine.set_ailments(ailments)

    def _on_note(self, note: Note) -> None:
        self._on_event(note)
        if note.code == "GAVE_WAY" and SUPERVISOR_SILENT in note.fields["ailments"]:
            threading.Thread(target=self._cut_device_off, daemon=True).start()

    def _cut_device_off(self) -> None:
        """Force-detach the local device in place of the supervisor. Its files may block."""
        # Imported here, so that a worker does not pay for it at its start.
        from repl.attach.registry import Folder

        with contextlib.suppress(OSError, ReplError):
            record = Folder(Path(self._settings.run_dir), self.name).load()
            if record is not None:
                record.guardian.signal(record.force_signal)

    # Clients.

    def take_client(self, client: NegotiatedClient) -> None:
        """Take an NBD client that has completed negotiation for this volume."""
        engine = self._engine
        if engine is None or self._stopping:
            client.close()
            return
        backend = None if self._forwarding is None else self._forwarding.backend
        others = self._connections()
        connection = self._clients.connection(client, backend or engine, others)
        if connection is None:
            text = f"{client.peer_name}: refused, {len(others)} clients attached"
            self._emit("CLIENT_REFUSED", text, client=client.peer_name)
            return
        if not self._client_sizes.admits(connection, client.primary_only, engine.volume):
            return
        if engine.volume.serving or backend is not None:
            self._tally.count_attached()
        if backend is None:
            engine.add_client(connection)
        else:
            backend.add_client(connection, client.primary_only)

    def _connections(self) -> Collection[Connection]:
        if self._forwarding is not None:
            return self._forwarding.backend.clients
        return () if self._engine is None else self._engine.clients

    def _client_names(self) -> list[str]:
        return sorted(connection.peer_name for connection in self._connections())

    def _check_clients_can_stay(self, engine: DataPath) -> None:
        """Raise Refused if a demotion would close clients that expect to ride through it."""
        forwarding, names = self._forwarding, self._client_names()
        if forwarding is None or not names or not engine.volume.is_primary:
            return
        if forwarding.backend.gateway.view.peer_forwards is False:
            refusal = forwarding.report.refusal()
            cause = "the volume has no peer" if refusal is None else refusal["why"]
            raise Refused(
                f"Cannot demote {commands.here(engine)}: its clients cannot be forwarded.",
                f"{cause}; attached: {', '.join(names[:8])}",
                f"stop them, and run the command again   {dropping(f'replctl demote {self.name}')}",
                code="DEMOTE_CLIENTS",
            )

    # Operator commands.

    async def request(self, verb: str, args: dict[str, Any]) -> dict[str, Any]:
        """Run the command `verb` and return its result. Raises ReplError if it is refused."""
        if verb == "status":
            return dict(self.status())
        if verb == "adopt":
            return await self._adopt(bool(args.get("discard")), commands.giver(args))
        engine = self._engine
        if engine is None:
            assert self._problem is not None
            raise self._problem
        if verb == "demote" and not args.get("drop_clients"):
            self._check_clients_can_stay(engine)
        if verb in VOLUME_COMMANDS or verb in RESYNC_COMMANDS:
            args = {**args, "cut_by": self._cut_by}
            verdict = await (VOLUME_COMMANDS.get(verb) or RESYNC_COMMANDS[verb])(engine, args)
            if verb == "splitbrain-resolve":
                keep, by = str(args.get("keep")), commands.giver(args)
                text = f"{operator(by)} chose to keep the replica on {keep}"
                self._emit("RESOLVE_ORDERED", text, keep=keep, by=by)
            status = self.status()
            more = {"withdrew": status["fitness"]["withdrawn"]} if args.get("hand_over") else {}
            return {"reason": verdict.reason, "volume": status} | more
        if verb in VERIFY_COMMANDS:
            return await VERIFY_COMMANDS[verb](engine, args)
        if verb in ("grow", "grow-stop"):
            assert self._grow is not None
            reply = await (self._grow.request(args) if verb == "grow" else self._grow.stop())
            return reply | {"volume": self.status()}
        if verb in undo_commands.UNDO_VERBS:
            assert self._store is not None
            return await undo_commands.request(engine, self._store, verb, args)
        if verb == "notice":
            await commands.send_notice(engine, args)
            return {}
        if verb == "resync-full":
            return await self._compare(engine, args)
        if verb == "splitbrain":
            return engine.volume.query(queries.split_brain, self._cut_by)
        if verb in ("connect", "disconnect"):
            return self._switch_link(engine, verb == "connect", commands.giver(args))
        assert verb == "metadata-dump", verb
        return self._dump()

    async def _compare(self, engine: DataPath, args: dict[str, Any]) -> dict[str, Any]:
        ordered = await resync_commands.compare(engine, args)
        if isinstance(ordered, Verdict):
            return {"reason": ordered.reason, "volume": self.status()}
        source, by = str(args["source"]), commands.giver(args)
        text = f"the replica on {self._node} is reset, and gets a full resync from {source}"
        self._emit("FULL_COMPARISON_ORDERED", text, peer=source, by=by)
        self._reopen(discard=True, in_contact=True)
        assert self._engine is not None
        self._engine.command(actions.KeepVersion(Cause.FULL_RESYNC))
        return {"reason": text, "volume": self.status()}

    def _switch_link(self, engine: DataPath, enabled: bool, by: str) -> dict[str, Any]:
        if enabled == bool(self._cut_by):
            code = "PEER_ENABLED" if enabled else "PEER_DISABLED"
            did = f"lets {self._node}" if enabled else f"forbids {self._node} to"
            self._emit(code, f"{operator(by)} {did} connect to its peer", by=by)
            self._cut_by = "" if enabled else operator(by)
        if self._forwarding is not None and not self._stopping:
            self._forwarding.enable_link(enabled)
        self._update_link()
        if not enabled:
            for name in self._settings.peer_names:
                engine.drop_peer(name, "an operator disconnected it")
        return {"volume": self.status()}

    async def _adopt(self, discard: bool, by: str) -> dict[str, Any]:
        if self._engine is None:
            # A freshly copied image may have many dirty pages. Write them out in a thread, because
            # the supervisor would kill a worker whose loop blocked on them.
            await asyncio.to_thread(write_out, self._settings.volume.backing)
        engine = self._engine
        if engine is not None and discard:
            commands.check_discard(engine)
        # While the nodes are in contact, the operator chooses between two replicas that both exist.
        in_contact = engine is not None and engine.volume.has_peer_hello
        if engine is not None and discard:
            await resync_commands.hand_over_to_peer(engine, by)
        if discard or engine is None:
            self._reopen(discard=discard, in_contact=in_contact)
            engine = self._engine
        assert engine is not None
        if not discard:
            await commands.adopt(engine)
        code, did = ("COPY_DISCARDED", "discarded") if discard else ("COPY_ADOPTED", "adopted")
        self._emit(code, f"{operator(by)} {did} the replica on {self._node}", by=by)
        warnings = [] if self._store is None else self._store.warnings
        return {"volume": self.status(), "warnings": [text for _, text in warnings]}

    def _reopen(self, *, discard: bool, in_contact: bool) -> None:
        discarded_id = self._store.record.node_id if self._store is not None and in_contact else 0
        self._close_engine()
        volume = self._settings.volume
        try:
            store = adopt_store(
                self._settings.state_dir,
                self.name,
                volume.size_bytes,
                volume.backing,
                self._settings.peer_names,
                random_id,
                discard=discard,
            )
        except ReplError:
            # Reopen whatever exists now. The volume is either served as before, or stays closed
            # with the current error.
            self.open()
            raise
        self._serve(store, discarded_id=discarded_id)

    def _dump(self) -> dict[str, Any]:
        from repl.store.metadata.dump import dump_json, dump_text

        state_dir = self._settings.state_dir
        return {
            "text": dump_text(state_dir, self.name),
            "metadata": dump_json(state_dir, self.name),
        }

    # Events and status.

    def poll(self) -> None:
        """Do the periodic work: retry a busy backing, update the error watch, report clients.

        Client changes are emitted as summary events.
        """
        was_in_use = self._problem is not None and self._problem.code == "BACKING_IN_USE"
        retry = was_in_use and not self._stopping
        # The likely user is a killed worker, which holds the backing until its last write ends.
        # Check with `is_in_use` first: if the backing stays busy, each `open` would read all the
        # metadata again.
        if retry and not is_in_use(self._settings.volume.backing, self.name):
            self.open()
        if self._engine is not None and self._store is not None:
            self._writeback_guard.check(self._engine.volume)
            undo_commands.poll(self._engine, self._store, self._on_event)
        if self._link is not None:
            self._link.poll()
        self._tally.report(self._client_names(), time.monotonic())

    def _emit(self, code: str, text: str, **fields: Any) -> None:
        self._on_event(event(code, text, fields))

    def status(self) -> VolumeStatus:
        """Return this volume's element of `volumes` in the status JSON."""
        if self._engine is None or self._store is None:
            return closed_volume(
                self.name,
                self._settings.volume.size_bytes,
                self._settings.peer_names,
                self._problem,
                os.getpid(),
            )
        core = self._engine.volume

        def of_core(advice: LinkAdvice) -> VolumeStatus:
            # The core's status lacks the fields that only the worker knows. They are added below.
            return cast(VolumeStatus, core.status(self._cut_by, advice))

        link = self._link
        status = of_core(LinkAdvice()) if link is None else link.status(of_core, self._cut_by)
        space = self._engine.space
        primary = self._node if core.is_primary else status["fitness"]["successor"]
        for peer in status["peers"]:
            if peer["role"] == "primary":
                primary = peer["name"]
        names, forwarding = self._client_names(), self._forwarding
        return status | {
            "clients": len(names),
            "client_names": names[:32],
            "forwarding": None if forwarding is None else forwarding.report.status(self._stopping),
            "export": {
                "serving": core.serving and not self._stopping,
                "pending": core.resume_pending,
                "reason": status["why"] or f"{self.name} is {status['role']} on {self._node}",
                "primary": primary,
                "read_only": False,
                "can_multi_conn": self._clients.can_multi_conn,
            },
            "problem": None,
            "space": None if space is None else cast(SpaceStatus, space.to_json()),
            "worker_pid": os.getpid(),
            "undo": cast(UndoStatus, self._store.undo.summary()),
            "disk_io": {
                "cache": self._engine.cache,
                "engine": self._engine.disk.engine,
                "fallback": self._engine.fallback,
            },
            "slow_turns": self._engine.slow_turns,
            "spun_s": self._engine.spin.spun_s,
            "nbd": self._clients.totals(self._connections()),
            "latency": self._clients.latency(self._engine.latency),
        }


def random_id() -> int:
    """Return a random number from 1 to 2**63 - 1."""
    return secrets.randbits(63) or 1


def _resolve(future: asyncio.Future[Any], value: Any) -> None:
    if not future.done():
        future.set_result(value)
