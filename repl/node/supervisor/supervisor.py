"""The supervisor: starts and stops the parts of the daemon, and is the control API's backend.

It owns the state directory's lock, the listening sockets, the workers, the NBD and peer listeners
and the control server. It must never make one volume wait for another. Volume state belongs to the
workers, and the supervisor queries them for it.

Start order: lock, listening sockets, control server, workers, peer and NBD listeners. The sockets
come first so that an address in use stops the daemon before anything runs. A TCP address that the
machine lacks is waited for in the background.

Stop order: reloads, the volumes' services, NBD and peer listeners, all workers in parallel, control
server, sockets, watchdog, lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import repl
from repl.api.binding import NO_ENTRY, Binding, instance_id, require_meant
from repl.api.client import former_volume_refusal, holder_socket_path
from repl.api.commands import Acquire, Adopt, Reload, VerifyRun
from repl.api.declaration import Command
from repl.api.problems import problem_status
from repl.api.schema import EventCounts, NodeNbdStatus, NodeStatus, ProblemStatus, VolumeStatus
from repl.api.status import is_connected
from repl.cluster.catalogue.model.entries import NodeState, Trouble
from repl.cluster.etcd import moved_votes
from repl.cluster.setup import separation
from repl.config.addresses import Address
from repl.config.backing_checks import LOOKUP_TIMEOUT_S
from repl.config.kinds import ADDRESSES_PER_PEER_MAX
from repl.config.settings import Config
from repl.health import health
from repl.health.finding import Level
from repl.health.headline import judge_node
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.events import ERROR, INFO, WARNING, event
from repl.node.http.event_ring import EVENTS_MAX, EventRing
from repl.node.http.events import EventStreams
from repl.node.http.server import ControlServer
from repl.node.ipc import Message
from repl.node.logs import log_event, logger
from repl.node.supervisor import commands, file_work
from repl.node.supervisor.arbiter import EtcdArbiter
from repl.node.supervisor.attachment_status import attachment_of, snapshot_devices_on
from repl.node.supervisor.backups.covered import CoveredVolumes
from repl.node.supervisor.catalogue import advising, namesakes
from repl.node.supervisor.catalogue.host import Host
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands.call import Call
from repl.node.supervisor.commands.catalogue import read_cluster
from repl.node.supervisor.fencing.watchdog import Holding, Watchdog
from repl.node.supervisor.listeners.holder_listener import HolderListener
from repl.node.supervisor.listeners.nbd_listener import NbdListener, mkfs_socket_path
from repl.node.supervisor.listeners.peer_listener import PeerListener
from repl.node.supervisor.listeners.sockets import listen_unix
from repl.node.supervisor.listeners.status_group import OWNER_MODE, StatusGroup
from repl.node.supervisor.listeners.tcp_listener import Serve
from repl.node.supervisor.listeners.waiting_clients import with_waiting_clients
from repl.node.supervisor.monitoring.certificates import CertificateWatch
from repl.node.supervisor.monitoring.event_log import EventFile
from repl.node.supervisor.monitoring.hook import Hook
from repl.node.supervisor.monitoring.log_losses import dropped_lines, reporting_losses
from repl.node.supervisor.monitoring.page import Page
from repl.node.supervisor.monitoring.page_replicas import PageReplicas
from repl.node.supervisor.network_paths import NetworkPaths
from repl.node.supervisor.pacemaker.link import PacemakerLink
from repl.node.supervisor.pending_releases import ReleaseCompleter
from repl.node.supervisor.process.state_dir import StateDirLock
from repl.node.supervisor.recognition.strangers import Strangers
from repl.node.supervisor.reload.listeners import Listeners
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.remote.present_holds import node_with_present_holds, with_present_holds
from repl.node.supervisor.remote.relay import Relay
from repl.node.supervisor.remote.remote_callers import CallTls, RemoteCallers
from repl.node.supervisor.remote.remote_nodes import RemoteNodes
from repl.node.supervisor.services.group import Cluster
from repl.node.supervisor.snapshots import temporaries
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.workers.launcher import WORKER_COMMAND
from repl.node.supervisor.workers.worker_process import WorkerProcess, WorkerTimes
from repl.system import build
from repl.system.background import spawn

#: NBD clients such as qemu run as other users; the group of the daemon may connect.
NBD_MODE: Final = 0o660

_T = TypeVar("_T")


async def _accept_listing(_address: str) -> bool:
    return True


class Supervisor:
    """One node's daemon, from `start` to `stop`. Implements `repl.node.http.server.Backend`."""

    def __init__(
        self,
        config: Config,
        *,
        worker_command: Sequence[str] = WORKER_COMMAND,
        worker_times: WorkerTimes | None = None,
        check_listing: Callable[[str], Awaitable[bool]] = _accept_listing,
    ) -> None:
        self._volumes = SupervisedVolumes(
            config, self._record, worker_command, worker_times, self._run_on
        )
        self.workers = self._volumes.workers
        self._listeners = Listeners(self._emit)
        self.reloader = Reloader(config, self._volumes, self._listeners, self._emit)
        self._nbd_listener: NbdListener | None = None
        call_tls = CallTls(lambda: self._config)
        self._paths = NetworkPaths(
            lambda: self._config, self._volumes, self._is_removed, self._emit
        )
        self.reloader.follow(self._paths.reconfigure)
        self._volumes.dropouts.find_path = self._paths.find
        self.remote_nodes = RemoteNodes(lambda: self._config, call_tls, self._paths.ranked)
        #: Returns the nodes that hold a volume of the catalogue, the serving primary first.
        self.locate: Callable[[str], Sequence[str]] = lambda _name: ()
        self._remote_callers = RemoteCallers(self, call_tls)
        proxy_lost = partial(self._emit, "TLS_PROXY_ENDED")
        self._holders = HolderListener(
            lambda: self._config, self.workers, proxy_lost, self._is_removed, self._may_be_former
        )
        self._peer_listener = PeerListener(
            config, self.workers, self._remote_callers, self._holders, Strangers(self._emit)
        )
        self.reloader.follow(self._peer_listener.reconfigure)
        self._certificates = CertificateWatch(config, self._emit)
        self._event_file = EventFile(config.node.state_dir)
        self.events = EventRing(keep=self._keep_event)
        self._streams = EventStreams(self.events)
        self._hook = Hook(config, self._emit)
        self.reloader.follow(self._hook.reconfigure)
        self._watchdog = Watchdog(config, self._holdings, self._emit)
        self.reloader.follow(self._watchdog.reconfigure)
        self._releases = ReleaseCompleter(config.node.name, Path(config.node.control), self.volume)
        #: None without a `[cluster]` table.
        self._participant = None if config.cluster is None else self._join(check_listing)
        cluster = None if self._participant is None else partial(read_cluster, self._participant)
        view = None if self._participant is None else self._participant.copy.view
        replicas = PageReplicas(
            config.node.name, self._last_shown, self.run_here, self.remote_nodes, view
        )
        self._page = Page(
            self.last_status, self._last_volumes, self.events, self._emit, cluster, replicas
        )
        self.reloader.subscribe(self._page.prepare)
        self._up = False
        self._started_s = time.monotonic()
        self._stack = AsyncExitStack()
        #: The servers that a reload may start. They close after their listeners.
        self._servers = AsyncExitStack()
        self._log = logger("node").bind(node=config.node.name)

    @property
    def _config(self) -> Config:
        return self.reloader.config

    def _join(self, check_listing: Callable[[str], Awaitable[bool]]) -> Participant:
        """Make this node's part in the catalogue, and tell the parts that use it."""
        host = Host(
            complete=self._completed,
            run=self.run,
            own_problem=self._own_problem,
            voters=lambda: self._etcd.voters() if self._etcd else [],
            etcd_remedy=lambda: self._etcd.remedy() if self._etcd else "",
            answering=self._paths.answering,
            check_listing=check_listing,
        )
        inquiry = Inquiry(self._config.node.name, self, self.remote_nodes)
        participant = Participant(self.reloader, self._volumes, inquiry, host)
        copy = participant.copy
        copy.awaited = self._volumes.lineups.awaited
        copy.before_change = partial(self._volumes.lineups.keep_lost, self._config.node.name)
        self.locate = participant.locate
        self._volumes.cluster = Cluster(copy.view, inquiry.answers, inquiry.run, copy.change)
        self._volumes.covering_store = CoveredVolumes(copy).store_of
        self._volumes.dropouts.follow(copy)
        self._volumes.snapshots.temporaries.may_be_copied = partial(temporaries.may_be_copied, copy)
        return participant

    @property
    def _etcd(self) -> EtcdArbiter | None:
        """The link to etcd. None with another engine, and before the start has opened it."""
        arbiter = self._volumes.arbiter
        return arbiter if isinstance(arbiter, EtcdArbiter) else None

    async def start(self) -> None:
        """Start everything. Raises ReplError, with nothing left running or changed."""
        try:
            await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        self._up = True
        self._emit(
            "DAEMON_STARTED",
            "The node is up.",
            volumes=len(self.workers),
            version=repl.__version__,
            build=build.kind(),
        )

    async def stop(self) -> None:
        """Stop all volumes cleanly in parallel, then the rest, in bounded time. Idempotent."""
        await self._stack.aclose()

    async def _start(self) -> None:
        node, nbd = self._config.node, self._config.nbd
        with contextlib.suppress(OSError):  # a disk that hangs must not keep the others down
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                await file_work.run(separation.check_start, self._config)
        self._stack.callback(StateDirLock(node.state_dir).close)
        self.events.resume(*await self._event_file.load(EVENTS_MAX))
        self._event_file.start()
        self._stack.push_async_callback(self._event_file.close)
        self._stack.push_async_callback(self._hook.close)
        self._stack.callback(self._emit_stopped)
        self._stack.enter_context(reporting_losses(self._emit))
        self._stack.callback(self._watchdog.close)
        control = self._stack.enter_context(listen_unix(node.control, OWNER_MODE, "[node] control"))
        nbd_unix = None
        if nbd.socket is not None:
            nbd_unix = self._stack.enter_context(listen_unix(nbd.socket, NBD_MODE, "[nbd] socket"))
        self._stack.push_async_callback(self._listeners.close)
        self._listeners.add("[nbd] listen", lambda config: config.nbd.listen, self._serve_nbd)
        self._listeners.add("[node] listen", lambda config: config.node.listen, self._serve_peers)
        for index in range(ADDRESSES_PER_PEER_MAX):
            further = partial(_further_listener, index)
            self._listeners.add("[node] addresses", further, self._serve_peers, is_optional=True)
        self._listeners.add(
            "[node] metrics", lambda config: config.node.metrics, self._serve_metrics
        )
        self._listeners.add(
            "[node] web", lambda config: config.node.web, self._page.make_serve, is_optional=True
        )
        self._servers.push_async_callback(self._page.close)
        await self._page.open(self._config)
        await self._listeners.open(self._config)
        # All file work comes before the control server, so a daemon that answers takes commands.
        if self._participant is not None:
            await self._participant.load()
        await self._peer_listener.recognition.load()
        await self._volumes.lineups.load(node.state_dir)
        await self._volumes.free_names()
        voters = await file_work.run(moved_votes.load, node.state_dir, self._config.failover)
        await self.reloader.remember_files()
        self._stack.push_async_callback(self._certificates.close)
        await self._certificates.start()
        self.reloader.subscribe(self._certificates.prepare)

        control_server = ControlServer(control, self, self._streams)
        self._stack.push_async_callback(control_server.close)
        status_group = StatusGroup(control_server)
        await status_group.apply(self._config)
        self.reloader.subscribe(status_group.prepare)
        await control_server.start()
        await self._stack.enter_async_context(self._servers)
        self._open_arbiter(voters)
        proxy_lost, on_client = partial(self._emit, "TLS_PROXY_ENDED"), self._certificates.on_client
        self._nbd_listener = NbdListener(
            self._config,
            self.workers,
            proxy_lost,
            on_client,
            self._is_former,
            self._confirm_snapshot,
        )
        self.reloader.follow(self._nbd_listener.reconfigure)
        # The stack unwinds in reverse, so the TLS proxies stop after the workers. The workers' last
        # replies to TLS clients still pass through them.
        self._stack.push_async_callback(self._nbd_listener.end_tls)
        self._stack.push_async_callback(self._holders.close)
        self._stack.push_async_callback(self._volumes.stop_workers)
        for volume in self._volumes:
            volume.lifecycle.open()
        self._stack.push_async_callback(self._remote_callers.close)
        self._stack.push_async_callback(self._peer_listener.close)
        self._stack.push_async_callback(self._nbd_listener.close)
        # Register `close` a second time, so that accepting stops before the servers are closed.
        self._stack.push_async_callback(self._listeners.close)
        if self._participant is not None:
            lack = "This node's devices take the slower way through the peer port"
            self._serve_privately(self._peer_listener.serve, holder_socket_path(node.control), lack)
            lack = "This node cannot make the filesystem of a new volume"
            self._serve_privately(
                self._nbd_listener.serve_mkfs, mkfs_socket_path(node.control), lack
            )
        await self._listeners.start()
        self._stack.push_async_callback(self._paths.close)
        self._paths.open()
        if nbd_unix is not None:
            self._accept(self._nbd_listener.serve, nbd_unix)
        self._stack.push_async_callback(self._volumes.stop_services)
        for volume in self._volumes:
            volume.lifecycle.services.open()
            volume.backups.open()
        self._volumes.standbys.open()
        self._volumes.snapshots.open()
        self._volumes.holder_freezes.open()
        self._volumes.usage.open()
        if self._etcd is not None:
            self._volumes.sentinels.open()
            self._volumes.follower_links.open()
        self._watchdog.open()
        self._stack.push_async_callback(self.reloader.close)
        self.reloader.open()
        if self._participant is not None:
            assert self._etcd is not None
            self._stack.push_async_callback(self._participant.close)
            self._etcd.search.node_addresses = self._participant.node_addresses
            self._participant.open(self._etcd.client)
            self._stack.push_async_callback(self._releases.close)
            self._releases.open()

    def _serve_privately(self, serve: Serve, path: str, lack: str) -> None:
        """Listen for this node's own programs. If that fails, log `lack` and go on."""
        try:
            listening = self._stack.enter_context(listen_unix(path, OWNER_MODE, "[node] control"))
        except ReplError as error:
            self._log.warning(f"{lack}: {error.what}.", why=error.why)
        else:
            self._accept(serve, listening)

    def _accept(self, serve: Serve, listening: socket.socket) -> None:
        name = f"accept on {listening.getsockname()}"
        task = spawn(asyncio.get_running_loop(), serve(listening), name, essential=True)
        self._stack.callback(task.cancel)

    def _holdings(self) -> Iterable[Holding]:
        for volume in self._volumes:
            services = volume.lifecycle.services
            yield Holding(volume.worker.last_volume(), services.has_started, services.is_overdue)

    def _open_arbiter(self, voters: Sequence[str]) -> None:
        config = self._config
        arbiter: EtcdArbiter | PacemakerLink
        if config.failover.engine == "etcd":
            node = config.node
            arbiter = EtcdArbiter(config.failover, node.name, self._emit, node.state_dir, voters)
            self.reloader.subscribe(arbiter.prepare)
        elif config.failover.engine == "pacemaker":
            arbiter = PacemakerLink(config.node.name, self._emit, self._volumes.emit)
            self.reloader.follow(arbiter.reconfigure)
        else:
            return
        self._volumes.arbiter = arbiter
        self._stack.push_async_callback(arbiter.close)
        for volume in self._volumes:
            arbiter.add(config, volume.worker, volume.lifecycle)

    async def _serve_peers(self) -> Serve:
        return self._peer_listener.serve

    async def _serve_nbd(self) -> Serve:
        assert self._nbd_listener is not None
        return self._nbd_listener.serve

    async def _serve_metrics(self) -> Serve:
        # Import it only if metrics are configured: the import takes 0.1 s.
        from repl.node.http.metrics import MetricsServer

        server = MetricsServer(
            self, lambda: self._config.node.metrics_public or self._config.node.insecure
        )
        self._servers.push_async_callback(server.close)
        await server.start()
        return server.serve

    # Events.

    def _keep_event(self, entry: dict[str, Any]) -> None:
        self._event_file.keep(entry)
        self._hook.on_event(entry)

    def _emit_stopped(self) -> None:
        """Emit the final event. In the event file it shows that no later event was lost."""
        if self._up:
            self._up = False
            self._emit("DAEMON_STOPPED", "The node has stopped.")

    def _emit(self, code: str, text: str, **fields: Any) -> None:
        self._record("", event(code, text, fields)._asdict())

    def _record(self, volume: str, entry: dict[str, Any]) -> None:
        """Record an event or log line from a worker, or from the supervisor if `volume` is "".

        An entry with a code goes into the event ring. Every entry is logged, unless the ring's rate
        limit suppressed it.
        """
        code = entry.get("code", "")
        if code == "PEER_CONNECTED":
            self._peer_listener.on_connected(volume, entry.get("fields") or {})
        taken = not code or self.events.add(
            code,
            str(entry.get("level", "")),
            str(entry.get("text", "")),
            entry.get("fields") or {},
            volume=volume,
            time_s=entry.get("time_s"),
        )
        if not taken:
            return
        log = self._log if not volume else logger("volume").bind(volume=volume)
        log_event(log, entry)

    # The control API's backend.

    async def status(self) -> NodeStatus:
        return await self._with_present_holds(await self.status_here())

    async def status_here(self) -> NodeStatus:
        volumes = await asyncio.gather(*(worker.ask_volume() for worker in self.workers.values()))
        return self._node_status(volumes)

    def last_status(self) -> NodeStatus:
        return self._node_status(self._last_volumes())

    def _last_volumes(self) -> list[VolumeStatus]:
        return [worker.last_volume() for worker in self.workers.values()]

    def _last_shown(self, name: str) -> VolumeStatus | None:
        worker = self.workers.get(name)
        if worker is None or self._is_former(name):
            return None
        return self._shown(worker.last_volume())

    async def status_with(self, name: str) -> NodeStatus:
        relay = self._relay(name)
        status = await (self._advised(name, relay.status()) if relay else self.status_here())
        if relay:
            status["volumes"] = [self._beside_former(each, name) for each in status["volumes"]]
        return await self._with_present_holds(status)

    async def _with_present_holds(self, status: NodeStatus) -> NodeStatus:
        if self._config.cluster is None:
            return status
        return await node_with_present_holds(status, self.remote_nodes)

    async def volume(self, name: str) -> VolumeStatus:
        relay = self._relay(name)
        volume = await (self._advised(name, relay.volume()) if relay else self.volume_here(name))
        if self._participant is None:
            return volume
        volume = self._beside_former(volume, name)
        recent_primary = self._participant.recent_primary(name)
        return await with_present_holds(volume, self.remote_nodes, recent_primary)

    async def run(self, command: Command, name: str = "", caller_fd: int | None = None) -> Message:
        if isinstance(command, Acquire) and command.node == self._config.node.name:
            async with self._releases.activation(name):
                return await self._run_anywhere(command, name, caller_fd)
        return await self._run_anywhere(command, name, caller_fd)

    async def _run_anywhere(self, command: Command, name: str, caller_fd: int | None) -> Message:
        if self._is_former(name):
            if self._is_for_former(command, name):
                return await self.run_here(command, name, caller_fd)
            is_local = command.is_local or (isinstance(command, VerifyRun) and command.alone)
            refusal = former_volume_refusal(name, self._namesake(name))
            # A device of the present volume would count as a use of the former one. On this code,
            # the Proxmox plugin detaches the former one's snapshots and tries again.
            if isinstance(command, Acquire) and command.node == self._config.node.name:
                raise Refused(refusal.what, refusal.why, refusal.advice, code="VOLUME_BUSY")
            if is_local or not self.locate(name):
                raise refusal
        if relay := self._relay(name, unless_joined=not command.is_local):
            return await relay.run(command, caller_fd)
        return await self.run_here(command, name, caller_fd)

    def _is_former(self, name: str) -> bool:
        """Return whether this node runs an earlier volume of the name. A client can keep it so."""
        participant = self._participant
        return participant is not None and name in self.workers and participant.is_superseded(name)

    async def _confirm_snapshot(self, volume: str, name: str, snapshot_id: str) -> None:
        """Raise Refused if this replica has missed that a later snapshot has got the name."""
        status = self._worker(volume).last_volume()
        hears_primary = any(is_connected(p) and p["role"] == "primary" for p in status["peers"])
        if self._participant is not None and status["role"] != "primary" and not hears_primary:
            await self._participant.require_current_snapshot(volume, name, snapshot_id)

    def _may_be_former(self, name: str) -> bool:
        """Like `_is_former`, but also true while this node could have missed a deletion."""
        participant = self._participant
        settings = self._config.volumes.get(name)
        if participant is None or settings is None or not settings.entry_id:
            return False
        return self._is_former(name) or not participant.copy.is_fresh

    def _is_for_former(self, command: Command, name: str) -> bool:
        former = self.workers[name].last_volume()
        return namesakes.is_for_former(command, former, self._config.node.name)

    def _namesake(self, name: str) -> ProblemStatus:
        """Return the problem of a volume for which `_is_former` holds."""
        return self._completed(self.workers[name].last_volume())["namesake"]

    def _beside_former(self, volume: VolumeStatus, name: str) -> VolumeStatus:
        """Add to the status of the volume `name` that this node keeps an earlier one."""
        if volume["name"] != name or not self._is_former(name):
            return volume
        return _with_health(volume | {"namesake": self._namesake(name)})

    async def _advised(self, name: str, relayed: Awaitable[_T]) -> _T:
        """Await a relayed query. If no replica answers, its error gets the cluster's advice."""
        try:
            return await relayed
        except ReplError as error:
            if self._participant is not None and advising.is_guess(error):
                advice = await self._participant.advisor.advice(name)
                error.advice = advice.advice if advice else error.advice
            raise

    def _relay(self, name: str, *, unless_joined: bool = False) -> Relay | None:
        """Return the way to a volume that only other nodes have, or that is still moving here."""
        worker, participant = self.workers.get(name), self._participant
        is_coming = (
            unless_joined and participant is not None and participant.advisor.is_newcomer(name)
        )
        is_here = worker and (not is_coming or worker.last_volume()["disk_state"] == "up-to-date")
        if not name or (is_here and not self._is_former(name)):
            return None
        nodes = [node for node in self.locate(name) if node != self._config.node.name]
        former_ids = participant.former_ids(name) if participant else ()
        return Relay(self.remote_nodes, name, nodes, former_ids) if nodes else None

    async def volume_here(self, name: str) -> VolumeStatus:
        volume = await self._worker(name).ask_volume()
        self._worker(name)  # a reload may have removed it meanwhile
        return self._shown(volume)

    async def run_here(self, command: Command, name: str, caller_fd: int | None) -> Message:
        if name:
            self._worker(name)
        if self._is_former(name) and not self._is_for_former(command, name):
            what = f"there is no volume {name} on {self._config.node.name}"
            why = "it still has the replica of an earlier volume of that name"
            raise NoSuchThing(what, why, f"replctl list {name}")
        subject = command.remove if isinstance(command, Reload) else name
        if command.meant and subject in self.workers:
            self._require_meant(command, subject)
        call = Call(
            name,
            caller_fd,
            self._volumes,
            self.reloader,
            self._up,
            self.volume_here,
            self.remote_nodes,
            participant=self._participant,
            paths=self._paths,
        )
        return await commands.run(call, command)

    def _require_meant(self, command: Command, name: str) -> None:
        # What ends the use of a former volume is sent under the name of the present one.
        if self._is_former(name):
            return
        entry_id = self._volumes[name].settings.entry_id
        volume_id = self.workers[name].last_volume().get("volume_id", "")
        # A backing without an id can have data too, such as one that waits for its adoption.
        if not volume_id and isinstance(command, Adopt | Reload):
            volume_id = NO_ENTRY
        require_meant(
            Binding.parse(command.meant),
            name,
            entry_id=f"{entry_id:016x}",
            volume_id=volume_id,
            instance_id=self._instance_id(name),
        )

    def _instance_id(self, name: str) -> str:
        volume = self._volumes[name]
        # A reload can give the same table another backing, which may wait for the next start.
        backings = volume.settings.backing, self._config.volumes.get(name, volume.settings).backing
        return instance_id(self._config.node.name, volume.token, backings)

    def _is_removed(self, node: str) -> bool:
        participant = self._participant
        return (
            participant is not None and participant.copy.view().state_of(node) is NodeState.REMOVED
        )

    async def _run_on(self, node: str, command: Command) -> Message:
        if node == self._config.node.name:
            return await self.run_here(command, "", None)
        return await self.remote_nodes.run(node, command)

    def _node_status(self, volumes: Iterable[VolumeStatus]) -> NodeStatus:
        status = self._own_status()
        status["volumes"] = [self._shown(v) for v in volumes if v["name"] in self.workers]
        status["snapshot_devices"] = snapshot_devices_on(Path(self._config.node.control).parent)
        if self._participant is not None:
            status["cluster"] = self._participant.advisor.status()
        findings = [each.to_entry() for each in health.of_node(status)]
        return status | {"health": judge_node(status).to_json(), "findings": findings}

    def _own_problem(self) -> Trouble | None:
        """Return the worst finding that the reports on the volumes do not show."""
        worst = next(iter(health.of_node(self._own_status())), None)
        if worst is None or worst.level is Level.OK:
            return None
        return Trouble(worst.code, worst.sentence, worst.advice)

    def _own_status(self) -> NodeStatus:
        """Return the status without the volumes and the catalogue."""
        nbd = self._config.nbd
        exports: NodeNbdStatus = {
            "socket": nbd.socket,
            "listen": None if nbd.listen is None else str(nbd.listen),
            "tls": nbd.tls.value,
        }
        if self._nbd_listener is not None:
            exports = {**exports, **self._nbd_listener.totals()}
        status: NodeStatus = {
            "node": self._config.node.name,
            "version": repl.__version__,
            "build": build.kind(),
            "nbd": exports,
            "listeners": self._listeners.status(),
            "paths": self._paths.status(),
            "config": self.reloader.status(),
            "missing_volumes": self._peer_listener.missing.problems(self.locate),
            "strangers": self._peer_listener.strangers.problems(),
            "certificates": self._certificates.status(),
            "uptime_s": round(time.monotonic() - self._started_s, 1),
            "events": self._event_counts(),
            "hook": self._hook.status(),
            "watchdog": self._watchdog.status(),
            "pending_releases": self._releases.status(),
            "volumes": [],
        }
        if self._etcd is not None:
            status["voters"] = self._etcd.voters()
        return status

    def _completed(self, volume: VolumeStatus) -> VolumeStatus:
        """Add what the worker does not see, such as services and waiting clients, then health."""
        name, node = volume["name"], self._config.node.name
        run, settings = Path(self._config.node.control).parent, self._config.volumes.get(name)
        volume = volume | {
            "attachment": attachment_of(run, name),
            "backup": self._volumes[name].backups.status(),
            "snapshot_failure": self._volumes.snapshots.failure_of(name),
            "usage": self._volumes.usage.usage_of(name),
            "dropouts": self._volumes.dropouts.status(name),
            "in_catalogue": bool(settings and settings.entry_id),
            "entry_id": f"{settings.entry_id:016x}" if settings and settings.entry_id else "",
            "is_creating": bool(settings and settings.is_creating),
            "peers": [
                peer | {"encrypted": self._config.tls is not None} for peer in volume["peers"]
            ],
        }
        if not (volume["entry_id"] or volume.get("volume_id", "").strip("0")):
            volume["instance_id"] = self._instance_id(name)
        if (arbiter := self._volumes.arbiter) and (failover := volume.get("failover")):
            found: list[ProblemStatus] = [
                problem_status(each.code, each.why, each.advice, node)
                for each in arbiter.blockers(name)
            ]
            found += self._volumes.follower_links.blockers(volume)
            volume["failover"] = failover | {"blockers": [*failover["blockers"], *found]}
        volume = self._volumes[name].lifecycle.services.with_services(volume)
        volume = self._volumes.standbys.with_problem(self._peer_listener.with_mismatch(volume))
        volume = self._peer_listener.with_strangers(volume)
        if (nbd := self._nbd_listener) is not None:
            volume = with_waiting_clients(volume, run, nbd.held(name), nbd.is_retried(volume))
        if self._participant is not None and settings and settings.entry_id:
            volume = self._participant.advisor.with_advice(volume)
        return _with_health(volume)

    def _shown(self, volume: VolumeStatus) -> VolumeStatus:
        """Complete a status, and add the cluster's advice. The node's report must not have that."""
        volume = self._completed(volume)
        if volume.get("is_former"):
            return volume
        if (
            self._participant is not None
            and (told := self._participant.advisor.with_waits(volume)) is not volume
        ):
            volume = _with_health(told)
        advice = (
            self._participant.advisor.known_advice(volume["name"]) if self._participant else None
        )
        if advice is None or not volume.get("in_catalogue"):
            return volume
        return _with_health(advising.in_status(volume, advice, self._config.node.name))

    def _event_counts(self) -> EventCounts:
        return {
            "last_number": self.events.last_number,
            "info": self.events.counts[INFO],
            "warning": self.events.counts[WARNING],
            "error": self.events.counts[ERROR],
            "suppressed": self.events.suppressed,
            "unstored": self._event_file.lost,
            "log_lines_dropped": dropped_lines(),
            "followers": self._streams.followers,
            "followers_dropped": self._streams.dropped,
        }

    def _worker(self, name: str) -> WorkerProcess:
        worker = self.workers.get(name)
        if worker is None:
            if self._participant is not None:
                self._participant.require_volume(name)
            raise NoSuchThing(
                f"there is no volume {name} on {self._config.node.name}",
                f"its configuration has: {', '.join(self.workers) or 'no volume'}",
                "replctl status",
            )
        return worker


def _further_listener(index: int, config: Config) -> Address | None:
    addresses = config.further_listeners
    return addresses[index] if index < len(addresses) else None


def _with_health(volume: VolumeStatus) -> VolumeStatus:
    findings = health.of_volume(volume)
    verdict = health.judge_volume(volume, findings).to_json()
    return volume | {"health": verdict, "findings": [each.to_entry() for each in findings]}
