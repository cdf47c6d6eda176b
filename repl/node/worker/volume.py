"""One volume in its worker, from open to close: files, core, data path, link and clients.

`ServedVolume` is what commands work on, and reports the volume's status. If the volume cannot be
opened, it keeps the error, so that status shows it and `adopt` can fix it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import mmap
import os
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import filterfalse
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any, cast

from nbdserver.connection import Connection
from nbdserver.disk.direct import release_scratch_memory
from nbdserver.linux.memory import trim_heap
from nbdserver.linux.shortage import is_shortage
from repl.api import standby
from repl.api.placeholders import closed_volume
from repl.api.schema import ConnectionStatus, IoLimitsStatus, SpaceStatus, UndoStatus, VolumeStatus
from repl.config.snapshots import default_limit_bytes
from repl.core import actions, queries
from repl.core.membership.permits import AskOperator, Manual
from repl.core.model.budget import CELLS, Budget
from repl.core.model.failover import FailoverMessage, Notice
from repl.core.model.fitness import Ailment
from repl.core.model.placement import Placement
from repl.core.model.read_check import ReadCheck
from repl.core.model.record import VolumeRecord
from repl.core.model.throttle import ResyncPriority, ThrottleSettings
from repl.core.model.timeouts import Timeouts
from repl.core.model.undo import Room
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.disk.replica import access
from repl.disk.replica.backing import is_in_use
from repl.disk.replica.errors import open_failure, shortage
from repl.disk.replica.open import ReplicaFiles, adopt_replica, open_replica
from repl.disk.replica.renaming import volume_ids
from repl.disk.replica.rot_listing import list_damage
from repl.disk.replica.snapshots import directories
from repl.disk.replica.space import space_of
from repl.disk.replica.spare_room import SpareRoom
from repl.disk.replica.stamp import BackingKind
from repl.disk.undo.file import State
from repl.messages.errors import ReplError
from repl.messages.events import Note, event
from repl.messages.wording.reasons import operator
from repl.node.clock import volume_now_s
from repl.node.heard_lineups import HeardLineups
from repl.node.worker import restore_export, tickets
from repl.node.worker.bound_clients import are_any_bound
from repl.node.worker.client_sizes import ClientSizes
from repl.node.worker.clients import ClientTally, NegotiatedClient, VolumeClients
from repl.node.worker.datapath.lane.report import LaneReport
from repl.node.worker.datapath.limiter import Limiter
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.failover_link import FailoverLink
from repl.node.worker.idle_memory import ReleaseSchedule
from repl.node.worker.live_timeouts import LiveTimeouts
from repl.node.worker.peer_links import PeerLinks
from repl.node.worker.seeds import Seeds
from repl.node.worker.snapshot_dir import SnapshotDir
from repl.node.worker.snapshot_exports import SnapshotExports
from repl.node.worker_settings import WorkerSettings, WorkerVolume
from repl.node.writeback_watch import WritebackGuard
from repl.system.background import in_thread
from repl.system.boot import boot_id

if TYPE_CHECKING:
    from repl.node.worker.forwarding.service import Forwarding

#: How long a clean stop waits for the handover before it proceeds without one.
HANDOVER_TIMEOUT_S = 6.0
#: The time between two attempts to open a volume during a shortage.
SHORTAGE_RETRY_S = 2.0
#: How many rollbacks are remembered for callers that have their tickets.
ROLLBACKS_KEPT = 16
#: The peer hears of the room in the undo area in steps of this size.
ROOM_STEP_BYTES = 1 << 20
#: The free space that the wastebasket leaves for making the files of a replica.
NEW_REPLICA_BYTES = 8 << 20
#: Shared memory. The forker maps it with this import, so all its workers have the same.
_BUDGET_CELLS = memoryview(mmap.mmap(-1, 8 * CELLS)).cast("d")


@dataclass(frozen=True, slots=True)
class LongAction:
    """An action of the core that may outlast a request."""

    key: Hashable
    #: It ends with the verdict, and with the volume's write number at that time.
    task: asyncio.Task[tuple[Verdict, int]]
    id: str = field(default_factory=lambda: secrets.token_hex(8))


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
        self.settings = settings
        self._on_change = on_change
        self._on_event = on_event
        self._on_fatal = on_fatal
        self.name = settings.volume.name
        self.node = settings.node
        self._links = PeerLinks(loop, settings, on_change=on_change, on_event=on_event)
        self._engine: DataPath | None = None
        self._standing_notice = ""
        self._heard = HeardLineups(settings.state_dir)
        #: By peer: the notice whose lineup could not be stored.
        self._unstored: dict[str, Notice] = {}
        self._exports: SnapshotExports | None = None
        self._seeds: Seeds
        self._lane_report: LaneReport
        self._snapshot_dir: SnapshotDir
        #: The snapshots' move to another directory, while the volume waits for it.
        self._moving: asyncio.Future[None] | None = None
        #: Set once a volume with `export = "any"` has been opened. It then has all clients.
        self.forwarding: Forwarding | None = None
        self._problem: ReplError | None = None
        #: See `Placement.taken_ids`.
        self._taken_ids: tuple[int, ...] = ()
        #: When the volume last failed to open, and the last shortage that the core was told of.
        self._tried_s = 0.0
        self._shortage = ""
        #: A description of the operator who disconnected the volume from its peer. Empty while the
        #: volume may connect.
        self.cut_by = settings.volume.cut_by or ""
        self._stopping = False
        self._writeback_guard = WritebackGuard(bool(settings.volume.lost_writes), on_watch_fd)
        self._clients = VolumeClients(loop, settings.nbd_limits, settings.nbd_writers)
        self._releases = ReleaseSchedule()
        self._timeouts = LiveTimeouts(loop, settings, self._set_timeouts)
        self._client_sizes = ClientSizes(self._connections)
        #: The long actions of this core, for `Call.begin`.
        self.jobs: dict[Hashable, LongAction] = {}
        #: The latest rollbacks that have given a ticket out, also after their end.
        self.rollbacks: deque[LongAction] = deque(maxlen=ROLLBACKS_KEPT)
        #: The keys of those whose callers have used no ticket, and so may repeat their requests.
        self.unclaimed_rollbacks: set[Hashable] = set()
        #: Counts demote commands. A waiting promotion is abandoned when this changes.
        self.demotions = 0
        self._tally = ClientTally(lambda text, fields: self.emit("CLIENTS_CHANGED", text, **fields))

    # Opening and closing.

    def open(self) -> None:
        """Open the files and start the data path. On failure, keep the error for status."""
        try:
            files = self._files_by(open_replica)
        except ReplError as problem:
            self._stay_closed(problem)
            return
        if self._snapshot_dir.move.is_needed:
            self._move_snapshots(files)
        else:
            self._serve(files)

    def _stay_closed(self, problem: ReplError) -> None:
        self._tried_s = time.monotonic()
        before, self._problem = self._problem, problem
        if before is None or before.code != problem.code:
            text = f"{problem.what.rstrip('.')}: {problem.why}"
            self.emit("VOLUME_NOT_OPENED", text, error=problem.code)
        self._on_change()

    def _move_snapshots(self, files: ReplicaFiles) -> None:
        """Serve the replica once its snapshots are moved. It stays locked meanwhile."""
        try:
            self._moving = in_thread(self._snapshot_dir.move.run, "move the snapshots")
        except OSError as error:
            self._on_move_failed(files, OSError(errno.EAGAIN, error.strerror))
            return
        self._moving.add_done_callback(partial(self._on_moved, files))
        self._problem = self._snapshot_dir.progress()
        self._on_change()

    def _on_moved(self, files: ReplicaFiles, moving: asyncio.Future[None]) -> None:
        self._moving = None
        try:
            moving.result()
        except OSError as error:
            self._on_move_failed(files, error)
            return
        if not self._stopping:
            self._serve(files)

    def _on_move_failed(self, files: ReplicaFiles, error: OSError) -> None:
        files.close()
        self._stay_closed(self._snapshot_dir.failure(error))

    def _files_by(self, opener: Callable[..., ReplicaFiles]) -> ReplicaFiles:
        volume, placement = self.settings.volume, self.settings.placement
        peers = placement.others or self.settings.linked_names
        state_dir = self.settings.state_dir
        spare = SpareRoom(self.settings.run_dir, self.name)
        if not os.path.lexists(volume.backing):
            for folder in (state_dir, os.path.dirname(volume.backing)):
                spare.claim(folder, NEW_REPLICA_BYTES)
        opener = partial(opener, placement=placement)
        files = opener(state_dir, self.name, volume.size_bytes, volume.backing, peers, random_id)
        files.backing.spare = spare
        with contextlib.ExitStack() as undo:
            undo.callback(files.close)
            self._require_access(files)
            self._snapshot_dir = SnapshotDir(self.settings, files)
            try:
                list_damage(files, self.name, int(time.time()))
                self._read_taken_ids(files.record)
            except OSError as error:
                raise open_failure(str(error.filename or state_dir), self.name, error) from error
            undo.pop_all()
        return files

    def _read_taken_ids(self, record: VolumeRecord) -> None:
        """Raises OSError."""
        state_dir, neighbours = self.settings.state_dir, self.settings.neighbours
        self._taken_ids = volume_ids(state_dir, neighbours) if record.fresh and neighbours else ()

    def _placement(self) -> Placement:
        return replace(self.settings.placement, taken_ids=self._taken_ids)

    def _require_access(self, files: ReplicaFiles) -> None:
        """Raise Refused (RESOURCE_SHORTAGE) unless the files beside the replica can be used."""
        volume, record, state_dir = self.settings.volume, files.record, self.settings.state_dir
        try:
            access.require_state(state_dir, self.name, record.node_id, keeps_digests=volume.digests)
        except OSError as error:
            raise shortage(self.name, error) from error
        if not record.snapshots_id or volume.snapshot_bytes_max == 0:
            return
        try:
            folder = directories.current_path(state_dir, self.name, volume.snapshot_dir)
            access.require_area(folder, record.snapshots_id)
        except OSError as error:
            raise shortage(self.name, error, is_for_snapshots=True) from error

    def _serve(self, files: ReplicaFiles, *, discarded_id: int = 0) -> None:
        self._problem = None
        for report in files.reports:
            self.emit("METADATA_DAMAGED", report)
        for code, text in files.warnings:
            self.emit(code, text)
        files.undo.bytes_max = self.settings.volume.undo_bytes_max
        if self.settings.volume.preallocate:
            self._reserve_space(files)
        # Only configured peers are replicated to. Former peers keep their entries in the volume
        # record.
        linked = self.settings.placement.marked_in(files.record) or self.settings.linked_names
        for name in set(files.maps.dirty) - set(linked):
            del files.maps.dirty[name]
        core = Volume(
            self.name,
            self.node,
            files.record,
            files.maps,
            boot_id=boot_id(),
            random_id=random_id,
            now_s=volume_now_s(),
            wall_clock_s=int(time.time()),
            timeouts=self._timeouts.current,
            throttle_settings=_throttle_settings(self.settings.volume),
            provider=AskOperator() if self.settings.volume.alone == "ask" else Manual(),
            discarded_id=discarded_id,
            failover=self.settings.failover,
            arming=self._failover_link.inherited_arming(self.settings),
            wide_intents=self.settings.volume.wide_intents,
            trust=files.trust,
            damaged=files.damaged,
            placement=self._placement(),
            budget=Budget(_BUDGET_CELLS),
        )
        self._engine = DataPath(
            self._loop,
            core,
            files,
            on_note=self._links.on_note,
            on_change=self._changed,
            on_lost=self._links.on_lost,
            on_fatal=self._on_fatal,
            on_message=partial(self._on_core_message, self._failover_link.for_new_core()),
            cut_device_off=lambda: Thread(target=self._cut_device_off, daemon=True).start(),
            limits=self._clients.limits,
            spin=self.settings.volume.spin,
            direct=self.settings.volume.cache == "direct",
            snapshot_dir=self._snapshot_dir.move.directory,
            timed=self._clients.timed,
        )
        core.set_standing_notice(self._standing_notice)
        self._engine.lane.is_enabled = self.settings.volume.lane
        self._engine.set_io_limits(self.settings.io_limits)
        self._lane_report = LaneReport(self._engine.lane.share)
        self._exports = SnapshotExports(self._engine)
        self._seeds = Seeds(self._exports, self.settings.state_dir)
        self._limit_snapshots(core)
        self._engine.verify_host.on_reads_ended = partial(self._on_reads_ended, self._engine)
        self._engine.grower.run_dir = self.settings.run_dir
        self.jobs = {}
        self.rollbacks.clear()
        self._writeback_guard.open(core, files.backing.path)
        self._start_forwarding(self._engine)
        self._engine.verify_host.open(
            self.settings.state_dir, keeps_digests=self.settings.volume.digests
        )
        core.verification.set_read_check(ReadCheck(self.settings.volume.read_check))
        self._poll_undo(self._engine)
        self._engine.start()
        self._snapshot_dir.finish(self.emit)
        self._update_link()
        self._on_change()

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Take the settings of a reload. Only keys that can change live differ."""
        before, self.settings = self.settings, settings
        self._timeouts.reconfigure(settings)
        self._clients.set_limits(settings.nbd_limits)
        if self._engine is None:
            self._links.reconfigure(settings)
            return
        core, rate = self._engine.volume, settings.volume.resync_rate_bytes_max
        core.set_failover_policy(settings.failover)
        self._engine.lane.is_enabled = settings.volume.lane
        self._engine.set_io_limits(settings.io_limits)
        read_check = ReadCheck(settings.volume.read_check)
        self._engine.run_turn(partial(core.verification.set_read_check, read_check))
        self._limit_snapshots(core)
        if settings.neighbours != before.neighbours:
            with contextlib.suppress(OSError):  # the former ids stay
                self._read_taken_ids(core.record)
        self._engine.command(actions.TakePlacement(self._placement(), "".join(settings.peer_names)))
        self._links.reconfigure(settings, keep=(*core.peer_names, core.extra_name))
        self._point_forwarding()
        present = core.query(queries.throttle_settings)
        throttle = replace(present, priority=ResyncPriority(settings.volume.resync_priority))
        if rate != before.volume.resync_rate_bytes_max:
            throttle = replace(throttle, rate_bytes_per_s=rate)
        if throttle != present:
            self._engine.command(actions.SetThrottle(throttle))

    def _point_forwarding(self) -> None:
        """Give the forwarding link the settings for the peer, which a move may have changed."""
        if self.forwarding is not None and self._engine is not None:
            name = self._engine.volume.query(queries.settled_peer)
            if not name or name in self.settings.linked_names:
                self.forwarding.reconfigure(self.settings.towards(name))

    def _limit_snapshots(self, core: Volume) -> None:
        """Give the core the limit on the snapshots' space, whose default follows the size."""
        configured = self.settings.volume.snapshot_bytes_max
        default = default_limit_bytes(core.size_bytes)
        core.snapshots.configure(default if configured is None else configured)

    def _set_timeouts(self, timeouts: Timeouts) -> None:
        if self._engine is not None:
            self._engine.volume.set_timeouts(timeouts)
        if self.forwarding is not None:
            self.forwarding.backend.set_timeouts(timeouts)

    def _start_forwarding(self, engine: DataPath) -> None:
        if self.forwarding is not None:
            self.forwarding.use(engine)
            self._point_forwarding()
        elif self.settings.volume.export == "any":
            # Imported here, so that other volumes' workers do not pay for it at their start.
            from repl.node.worker.forwarding.service import Forwarding

            self.forwarding = Forwarding(
                self._loop,
                self.settings.towards(engine.volume.query(queries.settled_peer)),
                engine,
                random_id,
                on_change=self._on_change,
                on_event=self._on_event,
            )
            self.forwarding.enable_link(not self.cut_by)

    def _reserve_space(self, files: ReplicaFiles) -> None:
        """Preallocate the backing. On failure, emit an event and serve the volume anyway."""
        backing = files.backing
        if (space := space_of(backing)) is not None:
            backing.spare.claim(backing.path, space.needed_bytes)
        try:
            reserved = backing.reserve(0, backing.size_bytes)
        except OSError as error:
            self.emit("SPACE_NOT_RESERVED", f"preallocate: {backing.path}: {error.strerror}")
            return
        backing.keeps_space = reserved
        if backing.can_share and backing.spare.shared_bytes_of(backing.path):
            why = "it shares blocks with a clone, and overwriting those takes new space"
            self.emit("SPACE_NOT_RESERVED", f"preallocate: {backing.path}: {why}")
        if not reserved and backing.kind is BackingKind.FILE:
            self.emit(
                "SPACE_NOT_RESERVED",
                f"preallocate: {backing.path}: its filesystem does not support it",
            )

    async def stop(self, *, resume: bool = False) -> None:
        """Stop cleanly: hand over, sync, and record the clean close in the metadata.

        resume: the volume's services count as a client, although they were stopped already.
        """
        self._stopping = True
        self._update_link()
        engine, names = self._engine, self.client_names()
        if self.forwarding is not None:
            if self.forwarding.backend.gateway.peer_clients:
                names.append("its peer's clients")
            self.forwarding.close()
        if engine is None:
            return
        left: asyncio.Future[Verdict] = self._loop.create_future()
        # Refresh the client list, which `DataPath` updates only once a tick. It decides whether the
        # primary role is resumed after a restart.
        engine.volume.set_clients(names or (["its services"] if resume else []))
        engine.command(actions.Leave(), lambda verdict: resolve(left, verdict))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(left, HANDOVER_TIMEOUT_S)
        engine.clients.abandon_all()
        for name in self._links.names:
            engine.peers.drop(name, "this node is stopping")
        closed: asyncio.Future[None] = self._loop.create_future()
        engine.last_commit(lambda: resolve(closed, None))
        await closed
        self._close_engine()

    def require_seeds(self) -> Seeds:
        """Return the builder of clones. Raises the volume's error if it is not open."""
        self.require_open()
        return self._seeds

    def _close_engine(self) -> None:
        self._links.use(None)
        if self._engine is not None:
            if self.forwarding is not None:
                self.forwarding.use(None)
            assert self._exports is not None
            self._seeds.close()
            self._exports.close()
            self._engine.close()
            self._engine.files.close()
            self._engine = None

    # The link to the peer.

    def _update_link(self) -> None:
        self._links.use(None if self.cut_by or self._stopping else self._engine)

    def take_peer(self, sock: socket.socket, sender: str = "", *, forwards: bool) -> None:
        """Take an incoming connection or forwarding link. The supervisor has read its preamble."""
        sender = sender or "".join(self.settings.peer_names)
        if not forwards:
            self._links.take(sock, sender)
        elif self.forwarding is not None and self.forwarding.peer_name == sender:
            self.forwarding.take(sock)
        else:
            sock.close()

    def _changed(self) -> None:
        if self._engine is not None:
            self._client_sizes.update(self._engine.volume)
        self._links.on_volume_changed()
        if self.forwarding is not None:
            self.forwarding.on_volume_changed()
            backend = self.forwarding.backend
            if backend.clients and self._engine and self._engine.volume.record.is_held:
                self._loop.call_soon(backend.abandon_clients)
            core = None if self._engine is None else self._engine.volume
            if core and core.query(queries.settled_peer) != self.forwarding.peer_name:
                self._loop.call_soon(self._point_forwarding)
        self._on_change()

    def take_register_result(self, message: dict[str, Any]) -> None:
        """Take the supervisor's answer to a request for the arbiter."""
        self._failover_link.on_result(self._engine, message)

    def take_ailments(self, ailments: list[Ailment]) -> None:
        """Take what the supervisor has found, which also shows that it runs."""
        if self._engine is not None:
            self._engine.set_ailments(ailments)

    def take_standing_notice(self, text: str) -> None:
        """Take the supervisor's text for the other nodes, also for a later open."""
        is_new = text != self._standing_notice
        self._standing_notice = text
        if is_new and (engine := self._engine) is not None:
            engine.run_turn(partial(engine.volume.set_standing_notice, text))

    def _on_core_message(
        self, pass_on: Callable[[FailoverMessage], None], message: FailoverMessage
    ) -> None:
        if isinstance(message, Notice) and self.settings.entry_id:
            # This blocks, so that the lineup is durable before the data that follows it.
            self._keep_lineup(message)
        pass_on(message)  # last, so that the supervisor finds the file to remove

    def _keep_lineup(self, notice: Notice) -> None:
        """Store the lineup of a notice, or have the core refuse its sender."""
        engine = self._engine
        assert engine is not None
        report = partial(engine.volume.fitness.set_notice_error, notice.peer)
        try:
            self._heard.keep(
                self.settings.entry_id, notice.peer, notice.text, self._standing_notice
            )
        except OSError as error:
            self._unstored[notice.peer] = notice
            engine.run_turn(partial(report, f"{self.settings.state_dir}: {error.strerror}"))
        else:
            if self._unstored.get(notice.peer) is notice:
                del self._unstored[notice.peer]
                engine.run_turn(partial(report, ""))

    def take_rest(self, message: dict[str, Any]) -> None:
        """Take the supervisor's leave to rest, or its hint to wake."""
        if (engine := self._engine) is None:
            return
        if "silent_s" in message:
            engine.run_turn(partial(engine.volume.rest.on_hint, message["silent_s"]))
        else:
            engine.run_turn(partial(engine.volume.rest.allow, message["is_allowed"]))

    def rest_report(self) -> dict[str, Any]:
        """Return the fields of the message `status` from which the supervisor chooses sentinels."""
        if self._engine is None:
            return {}
        core, disk = self._engine.volume, self._engine.files.backing.filesystem
        group = [*core.peer_names, disk] if core.rest.is_sound and disk is not None else None
        is_resting = core.is_resting
        return {"group": group, "peer_silent_s": core.rest.silent_s, "is_resting": is_resting}

    def _cut_device_off(self) -> None:
        """Force-detach the local device in place of the supervisor. Its files may block."""
        # Imported here, so that a worker does not pay for it at its start.
        from repl.attach.registry import Folder

        with contextlib.suppress(OSError, ReplError):
            record = Folder(Path(self.settings.run_dir), self.name).load()
            if record is not None and not record.holder:
                record.guardian.signal(record.force_signal)

    # Clients.

    def take_client(self, client: NegotiatedClient) -> None:
        """Take an NBD client that has completed negotiation for this volume."""
        engine = self._engine
        if engine is None or self._stopping:
            client.close()
            return
        if snapshot := client.agreed[0].name.partition("@")[2]:
            if restore_export.is_expected(engine, snapshot):
                self._take_writer(client, engine)
            else:
                self._take_reader(client, snapshot)
            return
        core, holder = engine.volume, client.holder
        if not (
            core.holding.judge_client(None) if holder is None else tickets.judge(core, *holder)
        ).ok:
            client.close()  # the holder has changed since the handshake
            return
        backend = None if self.forwarding is None or holder else self.forwarding.backend
        others = self._connections()
        connection = self._clients.connection(client, backend or engine.clients, others)
        if connection is None:
            text = f"{client.peer_name}: refused, {len(others)} clients attached"
            self.emit("CLIENT_REFUSED", text, client=client.peer_name)
            return
        if not self._client_sizes.admits(connection, client.primary_only, engine.volume):
            return
        if engine.volume.serving or backend is not None:
            self._tally.count_attached()
        if client.primary_only:
            engine.limiter.add_device(connection)
        if backend is None:
            engine.clients.add(connection, holder[0] if holder else "")
        else:
            backend.add_client(connection, client.primary_only)

    def _take_writer(self, client: NegotiatedClient, engine: DataPath) -> None:
        export = restore_export.RestoreExport(engine)
        if (connection := self._clients.connection(client, export, ())) is not None:
            export.start(connection)

    def _take_reader(self, client: NegotiatedClient, snapshot: str) -> None:
        exports = self._exports
        if exports is None or (export := exports.open(snapshot)) is None:
            client.close()
        elif client.agreed[0].description != export.description:
            # Since the handshake, another snapshot has got the name, or this one became suspect.
            client.close()
        elif (connection := self._clients.connection(client, export, exports.clients)) is not None:
            exports.add(connection, export)

    def _connections(self) -> Collection[Connection]:
        direct = () if self._engine is None else self._engine.clients.connections
        if self.forwarding is not None:
            return {*self.forwarding.backend.clients, *direct}  # a holder uses no gateway
        return direct

    def client_names(self) -> list[str]:
        return sorted(connection.peer_name for connection in self._connections())

    # For commands.

    @property
    def is_open(self) -> bool:
        return self._engine is not None

    @property
    def unused_s(self) -> float:
        """How long no client has used the replica."""
        engine = self._engine
        is_forwarded = self.forwarding is not None and bool(self.forwarding.backend.clients)
        if engine is None or is_forwarded:
            return 0.0
        return engine.volume.now - engine.activity.used_s

    def require_open(self) -> DataPath:
        """Return the data path. Raises the error that keeps the volume closed."""
        if self._engine is None:
            assert self._problem is not None
            raise self._problem
        return self._engine

    def leave_path(self, peer: str, remote: str) -> None:
        """End the connections on one path, so that new ones take the best."""
        if self._engine is None or self._stopping:
            return
        if self._links.remotes.get(peer) == remote:
            self._links.reconnect(peer)
        forwarding = self.forwarding
        if forwarding is not None and (forwarding.peer_name, forwarding.remote) == (peer, remote):
            forwarding.reconnect()

    def _peer_connections(self) -> list[ConnectionStatus]:
        found = [(peer, "replication", remote) for peer, remote in self._links.remotes.items()]
        if self.forwarding is not None and self.forwarding.remote:
            found.append((self.forwarding.peer_name, "forwarding", self.forwarding.remote))
        return [{"peer": peer, "kind": kind, "remote": remote} for peer, kind, remote in found]

    def enable_link(self, enabled: bool, by: str) -> None:
        """Let the volume connect to its peer, or disconnect it."""
        engine = self.require_open()
        if enabled == bool(self.cut_by):
            code = "PEER_ENABLED" if enabled else "PEER_DISABLED"
            did = f"lets {self.node}" if enabled else f"forbids {self.node} to"
            self.emit(code, f"{operator(by)} {did} connect to its peer", by=by)
            self.cut_by = "" if enabled else operator(by)
        if self.forwarding is not None and not self._stopping:
            self.forwarding.enable_link(enabled)
        self._update_link()
        if not enabled:
            for name in self._links.names:
                engine.peers.drop(name, "an operator disconnected it")

    def reopen(
        self, *, discard: bool, in_contact: bool, former: VolumeRecord | None = None
    ) -> None:
        """Open the backing with new metadata and a new core. Raises ReplError.

        The snapshots that a `former` record names stay, as suspect.
        """
        if self._moving is not None:
            raise self._snapshot_dir.progress()
        discarded_id = self._engine.files.record.node_id if self._engine and in_contact else 0
        self._close_engine()
        try:
            files = self._files_by(partial(adopt_replica, discard=discard, former=former))
        except ReplError:
            # Reopen whatever exists now. The volume is either served as before, or stays closed
            # with the current error.
            self.open()
            raise
        self._serve(files, discarded_id=discarded_id)

    # Events and status.

    def poll(self) -> None:
        """Do the periodic work: retry a failed open, update the error watch, report clients.

        Client changes are emitted as summary events.
        """
        if self._moving is not None:
            self._problem = self._snapshot_dir.progress()
        elif self._may_open_now():
            self.open()
        if self._engine is not None:
            self._writeback_guard.check(self._engine.volume)
            for notice in list(self._unstored.values()):
                self._keep_lineup(notice)
            self._poll_undo(self._engine)
            self._limit_snapshots(self._engine.volume)
            self._poll_shortage(self._engine)
            unlimited = filterfalse(self._engine.limiter.has_waiting, self._connections())
            self._clients.slow_replicas.sample(self._engine.volume, unlimited)
            self._engine.volume.set_bound_clients(are_any_bound(self._connections(), self.settings))
            self._poll_memory(self._engine)
        self._links.poll()
        self._tally.report(self.client_names(), time.monotonic())

    def _on_reads_ended(self, engine: DataPath) -> None:
        # The pass that takes digests follows each burst of writes, and an idle worker polls seldom.
        self._releases.on_background_work()
        self._poll_memory(engine)

    def _poll_memory(self, engine: DataPath) -> None:
        """Return the unused memory to the kernel while the volume is idle."""
        if not self._releases.take_turn(engine.volume.now, engine.activity.used_s):
            return
        self._clients.release_memory()
        engine.release_memory()
        if self.forwarding is not None and self.forwarding.backend.link is not None:
            self.forwarding.backend.link.release_memory()
        release_scratch_memory()
        trim_heap()

    def _may_open_now(self) -> bool:
        """Return whether the volume is closed for a reason that may have passed."""
        problem = self._problem
        if problem is None or self._stopping:
            return False
        if problem.code == "BACKING_IN_USE":
            # The likely user is a killed worker, which holds the backing until its last write
            # ends. If the backing stays busy, each `open` would read all the metadata again.
            return not is_in_use(self.settings.volume.backing, self.name)
        is_due = time.monotonic() - self._tried_s >= SHORTAGE_RETRY_S
        return is_due and (problem.code == "RESOURCE_SHORTAGE" or is_shortage(problem.__cause__))

    def _poll_shortage(self, engine: DataPath) -> None:
        """Tell the core what the snapshots' jobs wait for."""
        error = engine.snapshot_jobs.shortage
        if error != self._shortage:
            self._shortage = error
            engine.run_turn(partial(engine.volume.snapshots.set_shortage, error))

    def _poll_undo(self, engine: DataPath) -> None:
        """Emit the undo area's events, and tell the core how much room it has."""
        volume, area = engine.volume, engine.files.undo
        if volume.failed and area.has_whole_version:
            area.give_up(State.DISK_ERROR, volume.failed)
        while area.notes:
            self._on_event(area.notes.popleft())
        free_bytes = engine.disk_watch.undo_free_bytes // ROOM_STEP_BYTES * ROOM_STEP_BYTES
        volume.set_undo_room(Room(free_bytes, area.has_whole_version))

    def emit(self, code: str, text: str, **fields: Any) -> None:
        self._on_event(event(code, text, fields))

    def status(self) -> VolumeStatus:
        """Return this volume's element of `volumes` in the status JSON."""
        if self._engine is None:
            return closed_volume(
                self.name,
                self.settings.volume.size_bytes,
                self.settings.peer_names,
                self._problem,
                os.getpid(),
            )
        core = self._engine.volume
        status = self._links.status(self._engine, self.cut_by)
        if (snapshots := status.get("snapshots")) and (stay := self._snapshot_dir.not_moved()):
            snapshots["not_moved"] = stay
        space = self._engine.disk_watch.space
        primary = self.node if core.is_primary else status["fitness"]["successor"]
        for peer in status["peers"]:
            if peer["role"] == "primary":
                primary = peer["name"]
        names, forwarding = self.client_names(), self.forwarding
        followed = standby.decode(core.snapshots.standby)
        stored = core.stored_record
        lane = self._engine.lane
        snapshot_readers = self._exports.clients if self._exports else ()
        is_awaited = core.is_primary and not core.serving and followed is None
        return status | {
            "clients": len(names),
            "client_names": names[:32],
            "connections": self._peer_connections(),
            "forwarding": None if forwarding is None else forwarding.report.status(self._stopping),
            "export": {
                "serving": core.serving and not self._stopping,
                "pending": core.resume_pending or is_awaited,
                "reason": status["why"] or f"{self.name} is {status['role']} on {self.node}",
                "primary": primary,
                "read_only": followed is not None,
                "can_multi_conn": self._clients.can_multi_conn,
            },
            "problem": None,
            "space": None if space is None else cast(SpaceStatus, space.to_json()),
            "worker_pid": os.getpid(),
            "undo": cast(UndoStatus, self._engine.files.undo.summary()),
            "snapshot_clients": 0 if self._exports is None else len(self._exports.clients),
            "standby": followed,
            "unmarked": standby.decode(stored.generation.followed) if stored.lineage else None,
            "disk_io": {
                "cache": self._engine.cache,
                "engine": self._engine.disk.engine,
                "fallback": self._engine.fallback,
            },
            "lane": self._lane_report.status(core.now, lane.unavailable, lane.is_enabled),
            "io_limits": self._io_limits_status(self._engine.limiter),
            "slow_replicas": self._clients.slow_replicas.nodes,
            "slow_turns": self._engine.turns.slow_count,
            "spin": self.settings.volume.spin,
            "spun_s": self._engine.spin.spun_s,
            "nbd": self._clients.totals(
                self._connections(), snapshot_readers, self._engine.limiter.has_waiting
            ),
            "latency": self._clients.latency(self._engine.latency),
        }

    def _io_limits_status(self, limiter: Limiter) -> IoLimitsStatus:
        volume = self.settings.volume
        has_limit = bool(volume.iops_limit or volume.bandwidth_bytes_max)
        return {
            "iops_limit": volume.iops_limit,
            "bandwidth_limit_bytes_per_s": volume.bandwidth_bytes_max,
            "is_suspended": has_limit and self.settings.are_limits_suspended,
            "waiting_requests": limiter.waiting_requests,
            "delayed_requests": limiter.delayed_requests,
            "waited_s": limiter.waited_s,
        }


def _throttle_settings(volume: WorkerVolume) -> ThrottleSettings:
    """Return the resync throttle settings: an operator's if any, otherwise the configured ones."""
    priority = ResyncPriority(volume.resync_priority)
    if (ordered := volume.resync_order) is None:
        return ThrottleSettings(rate_bytes_per_s=volume.resync_rate_bytes_max, priority=priority)
    rate, since_s = ordered["rate_limit_bytes_per_s"], int(ordered["since_s"] or 0)
    return ThrottleSettings(ordered["paused"], rate, ordered["by"], since_s, priority)


def random_id() -> int:
    """Return a random number from 1 to 2**63 - 1."""
    return secrets.randbits(63) or 1


def resolve(future: asyncio.Future[Any], value: Any) -> None:
    """Set the result of a future, unless its waiter has given up."""
    if not future.done():
        future.set_result(value)
