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
import math
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import repl
from repl.api.commands import caller_gone
from repl.api.health import judge_node, judge_volume
from repl.api.schema import EventCounts, NodeNbdStatus, NodeStatus, VolumeStatus
from repl.api.status import read_node, read_volume
from repl.config.settings import Config, VolumeSettings
from repl.control.events import EventStreams
from repl.control.server import ControlServer
from repl.node.caller import Caller
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.logs import log_event, logger
from repl.node.supervisor import file_work
from repl.node.supervisor.arbiter import EtcdArbiter
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.certificates import CertificateWatch
from repl.node.supervisor.event_log import EVENTS_MAX, EventFile, EventRing
from repl.node.supervisor.monitoring.hook import Hook
from repl.node.supervisor.monitoring.log_losses import dropped_lines, reporting_losses
from repl.node.supervisor.monitoring.page import Page
from repl.node.supervisor.nbd_listener import NbdListener, tls_files_of
from repl.node.supervisor.pacemaker.link import PacemakerLink
from repl.node.supervisor.pacemaker.resource import move_advice
from repl.node.supervisor.peer_listener import PeerListener
from repl.node.supervisor.reload.listeners import Listeners
from repl.node.supervisor.reload.reloader import Order, Reloader
from repl.node.supervisor.sockets import Listener, listen_unix
from repl.node.supervisor.state_dir import StateDirLock
from repl.node.supervisor.status_group import OWNER_MODE, StatusGroup
from repl.node.supervisor.tcp_listener import Serve
from repl.node.supervisor.volumes import Volumes
from repl.node.supervisor.waiting_clients import with_waiting_clients
from repl.node.supervisor.watchdog import Holding, Watchdog
from repl.node.supervisor.worker_process import WORKER_COMMAND, WorkerProcess, WorkerTimes
from repl.system import build
from repl.system.background import spawn
from repl.vocabulary.errors import NoSuchThing, Refused
from repl.vocabulary.events import ERROR, INFO, WARNING, event

#: NBD clients such as qemu run as other users; the group of the daemon may connect.
NBD_MODE: Final = 0o660
#: Commands whose effect survives a restart of the worker, but not of the daemon.
THROTTLE_VERBS: Final = frozenset({"resync-pause", "resync-resume", "resync-limit"})


class Supervisor:
    """One node's daemon, from `start` to `stop`. Implements `repl.api.commands.Backend`."""

    def __init__(
        self,
        config: Config,
        *,
        worker_command: Sequence[str] = WORKER_COMMAND,
        worker_times: WorkerTimes | None = None,
    ) -> None:
        self._volumes = Volumes(config, self._record, worker_command, worker_times)
        self.workers = self._volumes.workers
        self._listeners = Listeners(self._emit)
        self.reloader = Reloader(config, self._volumes, self._listeners, self._emit)
        self._nbd_listener: NbdListener | None = None
        self._peer_listener: PeerListener | None = None
        self._certificates = CertificateWatch(config, self._emit)
        self._streams: EventStreams | None = None
        self._event_file = EventFile(config.node.state_dir)
        self.events = EventRing(keep=self._keep_event)
        self._hook = Hook(config, self._emit)
        self.reloader.follow(self._hook.reconfigure)
        self._watchdog = Watchdog(config, self._holdings, self._emit)
        self.reloader.follow(self._watchdog.reconfigure)
        self._page = Page(self.last_status, self._last_volumes, self.events, self._emit)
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
        self._stack.callback(StateDirLock(node.state_dir).close)
        self.events.resume(*await self._event_file.load(EVENTS_MAX))
        self._event_file.start()
        self._stack.push_async_callback(self._event_file.close)
        self._stack.push_async_callback(self._hook.close)
        self._stack.callback(self._emit_stopped)
        self._stack.enter_context(reporting_losses(self._emit))
        self._stack.callback(self._watchdog.close)
        control = self._own(listen_unix(node.control, OWNER_MODE, "[node] control"))
        nbd_unix = None
        if nbd.socket is not None:
            nbd_unix = self._own(listen_unix(nbd.socket, NBD_MODE, "[nbd] socket"))
        self._stack.push_async_callback(self._listeners.close)
        self._listeners.add("[nbd] listen", lambda config: config.nbd.listen, self._serve_nbd)
        self._listeners.add("[node] listen", lambda config: config.node.listen, self._serve_peers)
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
        await self._volumes.free_names()
        await self.reloader.remember_files()
        self._stack.push_async_callback(self._certificates.close)
        await self._certificates.start()
        self.reloader.subscribe(self._certificates.prepare)

        control_server = ControlServer(control.sock, self, self.events)
        self._streams = control_server.streams
        self._stack.push_async_callback(control_server.close)
        status_group = StatusGroup(control_server)
        await status_group.apply(self._config)
        self.reloader.subscribe(status_group.prepare)
        await control_server.start()
        await self._stack.enter_async_context(self._servers)
        self._open_arbiter()
        self._nbd_listener = self._make_nbd_listener()
        self.reloader.follow(self._nbd_listener.reconfigure)
        # The stack unwinds in reverse, so the TLS proxies stop after the workers. The workers' last
        # replies to TLS clients still pass through them.
        self._stack.push_async_callback(self._nbd_listener.end_tls)
        self._stack.push_async_callback(self._volumes.stop_workers)
        for volume in self._volumes:
            volume.lifecycle.open()
        self._open_peer_listener()
        self._stack.push_async_callback(self._nbd_listener.close)
        # Register `close` a second time, so that accepting stops before the servers are closed.
        self._stack.push_async_callback(self._listeners.close)
        await self._listeners.start()
        if nbd_unix is not None:
            serving = self._nbd_listener.serve(nbd_unix.sock)
            name = f"accept on {nbd_unix.text}"
            task = spawn(asyncio.get_running_loop(), serving, name, essential=True)
            self._stack.callback(task.cancel)
        self._stack.push_async_callback(self._volumes.stop_services)
        for volume in self._volumes:
            volume.lifecycle.services.open()
        self._watchdog.open()
        self._stack.push_async_callback(self.reloader.close)
        self.reloader.open()

    def _holdings(self) -> Iterable[Holding]:
        for volume in self._volumes:
            services = volume.lifecycle.services
            yield Holding(volume.worker.last_volume(), services.has_started, services.is_overdue)

    def _open_arbiter(self) -> None:
        config = self._config
        arbiter: EtcdArbiter | PacemakerLink
        if config.failover.engine == "etcd":
            arbiter = EtcdArbiter(config.failover, config.node.name, self._emit)
            self.reloader.subscribe(arbiter.prepare)
        elif config.failover.engine == "pacemaker":
            arbiter = PacemakerLink(config.node.name, self._emit, self._emit_for)
            self.reloader.follow(arbiter.reconfigure)
        else:
            return
        self._volumes.arbiter = arbiter
        self._stack.push_async_callback(arbiter.close)
        for volume in self._volumes:
            arbiter.add(config, volume.worker, volume.lifecycle)

    def _make_nbd_listener(self) -> NbdListener:
        config = self._config
        nbd = config.nbd
        return NbdListener(
            config.node.name,
            self.workers,
            hold_secondary=nbd.when_secondary == "hold",
            limits=nbd.limits,
            tls=nbd.tls,
            tls_files=tls_files_of(config),
            clients={name: volume.clients for name, volume in config.volumes.items()},
            proxy_lost=partial(self._emit, "TLS_PROXY_ENDED"),
            on_client=self._certificates.on_client,
        )

    def _own(self, listener: Listener) -> Listener:
        self._stack.callback(listener.close)
        return listener

    def _open_peer_listener(self) -> None:
        self._peer_listener = peers = PeerListener(
            self._config.node.name,
            self._config.node.insecure,
            self._config.tls is not None,
            {name: volume.peers for name, volume in self._config.volumes.items()},
            self.workers,
            [name for name, volume in self._config.volumes.items() if volume.export == "any"],
        )
        self._stack.push_async_callback(peers.close)
        self.reloader.follow(peers.reconfigure)

    async def _serve_peers(self) -> Serve:
        assert self._peer_listener is not None
        return self._peer_listener.serve

    async def _serve_nbd(self) -> Serve:
        assert self._nbd_listener is not None
        return self._nbd_listener.serve

    async def _serve_metrics(self) -> Serve:
        # Import it only if metrics are configured: the import takes 0.1 s.
        from repl.control.metrics import MetricsServer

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
        self._emit_for("", code, text, **fields)

    def _emit_for(self, volume: str, code: str, text: str, **fields: Any) -> None:
        self._record(volume, event(code, text, fields)._asdict())

    def _record(self, volume: str, entry: dict[str, Any]) -> None:
        """Record an event or log line from a worker, or from the supervisor if `volume` is "".

        An entry with a code goes into the event ring. Every entry is logged, unless the ring's rate
        limit suppressed it.
        """
        code = entry.get("code", "")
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
        volumes = await asyncio.gather(*(worker.ask_volume() for worker in self.workers.values()))
        return self._node_status(volumes)

    def last_status(self) -> NodeStatus:
        return self._node_status(self._last_volumes())

    def _last_volumes(self) -> list[VolumeStatus]:
        return [worker.last_volume() for worker in self.workers.values()]

    async def volume(self, name: str) -> VolumeStatus:
        volume = await self._worker(name).ask_volume()
        self._worker(name)  # a reload may have removed it meanwhile
        return self._completed(volume)

    async def reload(self, args: Message) -> Message:
        args = args | {"by": args.get("by") or "an operator"}
        return dict(await self.reloader.reload(Order(**args)))

    async def request(
        self,
        name: str,
        verb: str,
        args: Message,
        timeout_s: float,
        caller_fd: int | None = None,
    ) -> Message:
        try:
            return await self._request(name, verb, args, timeout_s, caller_fd)
        except Refused as error:
            arbiter, refusal = self._volumes.arbiter, error
            if error.code == "DEMOTE_CLIENTS" and verb in ("demote", "stop"):
                refusal = await self._volumes[name].lifecycle.services.naming_device(error, verb)
            if isinstance(arbiter, PacemakerLink) and name in arbiter.resources:
                raise arbiter.resources[name].with_advice(refusal) from None
            raise refusal from None

    async def _request(
        self, name: str, verb: str, args: Message, timeout_s: float, caller_fd: int | None
    ) -> Message:
        worker = self._worker(name)
        # A node name in the arguments must be a configured peer, with two exceptions. `keep`, `to`
        # and `source` may name this node. `peer_dead` may name a member that was removed from the
        # configuration, because that node may still be primary.
        own = [self._config.node.name]
        removed = [member["name"] for member in worker.last_volume().get("removed_members", ())]
        exceptions = {"peer": [], "peer_dead": removed, "keep": own, "to": own, "source": own}
        for key, known in exceptions.items():
            if args.get(key) not in known:
                self._check_peer(self._config.volumes[name], args.get(key), known is own)
        if verb in ("start", "stop") or verb.startswith("pacemaker-"):
            return await self._run_or_stop(name, verb, args, timeout_s, caller_fd)
        if verb == "metadata-dump" and worker.why_stopped is not None:
            return await _stored_metadata(self._config.node.state_dir, name)
        if verb == "switch" and self._config.failover.engine == "pacemaker":
            raise self._switch_refusal(name, args["to"])
        if self._volumes[name].lifecycle.services.handles(verb, args):
            if not _is_waiting(caller_fd, math.inf):
                raise caller_gone(verb)
            return await self._volumes[name].lifecycle.services.request(verb, args)
        synced: Message = {}
        if verb == "demote" and args.get("drop_clients"):
            synced["warnings"] = await self._volumes[name].lifecycle.services.sync_device()
        result = await worker.request(verb, args, timeout_s, caller_fd) | synced
        if verb in THROTTLE_VERBS:
            # A restarted worker must get the same resync pause and rate limit.
            worker.remember_throttle(result["volume"]["resync_order"])
        if verb in ("connect", "disconnect"):
            worker.remember_disconnect(result["volume"]["cut_by"])
        # Refresh the cached status. A caller may connect an NBD client as soon as `promote`
        # returns, and the NBD listener must not refuse it based on the earlier status.
        await worker.ask_volume()
        return result

    async def _run_or_stop(
        self, name: str, verb: str, args: Message, timeout_s: float, caller_fd: int | None
    ) -> Message:
        """Run `start`, `stop`, or an action of the resource agent."""
        if not self._up:
            why = "the daemon is starting or stopping"
            raise Refused(f"{verb} was not run.", why, "try again", code="SHUTTING_DOWN")
        is_wanted = partial(_is_waiting, caller_fd, volume_now_s() + timeout_s)
        by = args.get("by") or "an operator"
        if verb == "start":
            await self._volumes[name].lifecycle.start(by, timeout_s, is_wanted)
        elif verb == "stop":
            lifecycle = self._volumes[name].lifecycle
            warnings = await lifecycle.stop(by, drop_clients=args["drop_clients"])
            return {"volume": await self.volume(name), "warnings": warnings}
        elif isinstance(arbiter := self._volumes.arbiter, PacemakerLink):
            action = verb.removeprefix("pacemaker-")
            return await arbiter.resources[name].request(action, args, timeout_s, is_wanted)
        else:
            raise Refused(
                f"Pacemaker cannot manage {name} on {self._config.node.name}.",
                f'its [failover] engine is "{self._config.failover.engine}"',
                'set engine = "pacemaker", and restart repld',
                code="WRONG_ENGINE",
            )
        return {"volume": await self.volume(name)}

    def _switch_refusal(self, name: str, to: str | None) -> Refused:
        return Refused(
            f"Cannot switch {name}.",
            "Pacemaker decides where it is primary, and would undo the switch",
            move_advice(to or "NODE"),
            code="WRONG_ENGINE",
        )

    def _node_status(self, volumes: Iterable[VolumeStatus]) -> NodeStatus:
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
            "config": self.reloader.status(),
            "certificates": self._certificates.status(),
            "uptime_s": round(time.monotonic() - self._started_s, 1),
            "events": self._event_counts(),
            "hook": self._hook.status(),
            "watchdog": self._watchdog.status(),
            "volumes": [
                self._completed(volume) for volume in volumes if volume["name"] in self.workers
            ],
        }
        if isinstance(self._volumes.arbiter, EtcdArbiter):
            status["voters"] = self._volumes.arbiter.voters()
        return status | {"health": judge_node(read_node(status)).to_json()}

    def _completed(self, volume: VolumeStatus) -> VolumeStatus:
        """Add what the worker does not see, such as services and waiting clients, then health."""
        if self._peer_listener is not None:
            volume = self._peer_listener.with_mismatch(volume)
        if self._volumes.arbiter is not None:
            volume = self._volumes.arbiter.with_blockers(volume)
        volume = self._volumes[volume["name"]].lifecycle.services.with_services(volume)
        run, is_encrypted = Path(self._config.node.control).parent, self._config.tls is not None
        volume = volume | {
            "attachment": attachment_of(run, volume["name"]),
            "peers": [peer | {"encrypted": is_encrypted} for peer in volume["peers"]],
        }
        if (nbd := self._nbd_listener) is not None:
            held, is_retried = nbd.held(volume["name"]), nbd.is_retried(volume)
            volume = with_waiting_clients(volume, run, held, is_retried)
        return volume | {"health": judge_volume(read_volume(volume)).to_json()}

    def _event_counts(self) -> EventCounts:
        by_severity: Counter[str] = Counter()
        for (_volume, severity), count in self.events.counts.items():
            by_severity[severity] += count
        streams = self._streams
        return {
            "last_number": self.events.last_number,
            "info": by_severity[INFO],
            "warning": by_severity[WARNING],
            "error": by_severity[ERROR],
            "suppressed": self.events.suppressed,
            "unstored": self._event_file.lost,
            "log_lines_dropped": dropped_lines(),
            "followers": streams.followers if streams is not None else 0,
            "followers_dropped": streams.dropped if streams is not None else 0,
        }

    def _worker(self, name: str) -> WorkerProcess:
        worker = self.workers.get(name)
        if worker is None:
            raise NoSuchThing(
                f"there is no volume {name} on {self._config.node.name}",
                f"its configuration has: {', '.join(self.workers) or 'no volume'}",
                "replctl status",
            )
        return worker

    def _check_peer(self, volume: VolumeSettings, peer: str | None, is_own_valid: bool) -> None:
        if peer is not None and peer not in volume.peers:
            if is_own_valid:
                kind, names = "node", [self._config.node.name, *volume.peers]
            else:
                kind, names = "peer", [*volume.peers]
            raise NoSuchThing(
                f"{volume.name} has no {kind} {peer}",
                f"its {kind}s are: {', '.join(names) or 'none'}",
                f"replctl status {volume.name}",
                code="NO_SUCH_PEER",
            )


async def _stored_metadata(state_dir: str, name: str) -> Message:
    """Answer `metadata-dump` for a volume that has no worker."""

    def read() -> Message:
        from repl.store.metadata.dump import dump_json, dump_text

        return {"text": dump_text(state_dir, name), "metadata": dump_json(state_dir, name)}

    return await file_work.run(read)


def _is_waiting(caller_fd: int | None, until_s: float) -> bool:
    return caller_fd is None or Caller(caller_fd, until_s).is_waiting()
