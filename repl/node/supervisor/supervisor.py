"""The supervisor: starts and stops the parts of the daemon, and is the control API's backend.

It owns the state directory's lock, the listening sockets, the workers, the NBD and peer listeners
and the control server. It must never make one volume wait for another. Volume state belongs to the
workers, and the supervisor queries them for it.

Start order: lock, listening sockets, control server, workers, peer and NBD listeners. The sockets
come first so that an address in use stops the daemon before anything runs. A TCP address that the
machine lacks is waited for in the background.

Stop order: NBD and peer listeners, all workers in parallel, control server, sockets, lock.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import repl
from nbdserver.admission import TlsMode
from nbdserver.tls import TlsServerFiles
from repl import build
from repl.background import spawn
from repl.config.addresses import Address
from repl.config.settings import Config, VolumeSettings
from repl.control.events import EventStreams
from repl.control.server import ControlServer
from repl.errors import NoSuchThing
from repl.events import SEVERITIES, event
from repl.node.ipc import Message
from repl.node.logs import log_event, logger
from repl.node.supervisor.event_file import EventFile
from repl.node.supervisor.event_ring import EVENTS_MAX, EventRing
from repl.node.supervisor.nbd_listener import NbdFront
from repl.node.supervisor.peer_listener import PeerFront
from repl.node.supervisor.sockets import Listener, listen_unix
from repl.node.supervisor.state_dir import StateDirLock
from repl.node.supervisor.tcp_listener import Serve, TcpListener
from repl.node.supervisor.volume_status import unknown_volume
from repl.node.supervisor.waiting_clients import with_waiting_clients
from repl.node.supervisor.worker_process import WORKER_COMMAND, WorkerProcess, WorkerTimes

CONTROL_MODE: Final = 0o600
#: NBD clients such as qemu run as other users; the group of the daemon may connect.
NBD_MODE: Final = 0o660
#: Commands whose effect survives a restart of the worker, but not of the daemon.
PACE_VERBS: Final = frozenset({"resync-pause", "resync-resume", "resync-limit"})


class Supervisor:
    """One node's daemon, from `start` to `stop`. Implements `repl.api.commands.Backend`."""

    def __init__(
        self,
        config: Config,
        *,
        worker_command: Sequence[str] = WORKER_COMMAND,
        worker_times: WorkerTimes | None = None,
    ) -> None:
        self._config = config
        times = worker_times or WorkerTimes(silent_s=config.timeouts.worker_timeout_s)
        self.workers: dict[str, WorkerProcess] = {
            name: WorkerProcess(
                worker_settings(config, volume),
                unknown_volume(name, volume.size_bytes, volume.peers),
                command=worker_command,
                times=times,
                on_event=partial(self._said, name),
            )
            for name, volume in config.volumes.items()
        }
        self._nbd_front: NbdFront | None = None
        self._peer_front: PeerFront | None = None
        self._streams: EventStreams | None = None
        self._tcp_listeners: list[TcpListener] = []
        self._event_file = EventFile(config.node.state_dir)
        self.events = EventRing(keep=self._event_file.keep)
        self._up = False
        self._started_s = time.monotonic()
        self._stack = AsyncExitStack()
        self._log = logger("node").bind(node=config.node.name)

    async def start(self) -> None:
        """Start everything. Raises ReplError, with nothing left running or changed."""
        try:
            await self._start()
        except BaseException:
            await self._stack.aclose()
            raise
        self._up = True
        self._tell(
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
        self.events.resume(*self._event_file.load(EVENTS_MAX))
        self._event_file.start()
        self._stack.callback(self._event_file.close)
        self._stack.callback(self._tell_end)
        control = self._own(listen_unix(node.control, CONTROL_MODE, "[node] control"))
        nbd_unix = None
        if nbd.socket is not None:
            nbd_unix = self._own(listen_unix(nbd.socket, NBD_MODE, "[nbd] socket"))
        nbd_tcp = await self._open_tcp(nbd.listen, "[nbd] listen")
        peers = await self._open_tcp(node.listen, "[node] listen")
        metrics = await self._open_tcp(node.metrics, "[node] metrics")

        control_server = ControlServer(control.sock, self, self.events)
        self._streams = control_server.streams
        self._stack.push_async_callback(control_server.close)
        await control_server.start()
        if metrics is not None:
            await self._serve_metrics(metrics)
        self._nbd_front = self._make_nbd_front()
        # The stack unwinds in reverse, so the TLS proxies stop after the workers. The workers' last
        # replies to TLS clients still pass through them.
        self._stack.push_async_callback(self._nbd_front.end_tls)
        self._stack.push_async_callback(self._stop_workers)
        for worker in self.workers.values():
            worker.start()
        if peers is not None:
            self._accept_peers(peers)
        self._stack.push_async_callback(self._nbd_front.close)
        if nbd_tcp is not None:
            self._serve_tcp(nbd_tcp, self._nbd_front.serve)
        if nbd_unix is not None:
            serving = self._nbd_front.serve(nbd_unix.sock)
            name = f"accept on {nbd_unix.text}"
            task = spawn(asyncio.get_running_loop(), serving, name, essential=True)
            self._stack.callback(task.cancel)

    def _make_nbd_front(self) -> NbdFront:
        config = self._config
        nbd = config.nbd
        files = None
        if nbd.tls is not TlsMode.OFF:
            assert config.tls is not None, "the configuration demands a [tls] table"
            authority = config.tls.authority if nbd.tls_verify_clients else ""
            files = TlsServerFiles(config.tls.certificate, config.tls.key, authority)
        return NbdFront(
            config.node.name,
            self.workers,
            hold_secondary=nbd.when_secondary == "hold",
            limits=nbd.limits,
            tls=nbd.tls,
            tls_files=files,
            clients={name: volume.clients for name, volume in config.volumes.items()},
            proxy_lost=partial(self._tell, "TLS_PROXY_ENDED"),
        )

    def _own(self, listener: Listener) -> Listener:
        self._stack.callback(listener.close)
        return listener

    async def _open_tcp(self, address: Address | None, setting: str) -> TcpListener | None:
        if address is None:
            return None
        listener = TcpListener(address, setting, self._tell)
        self._stack.push_async_callback(listener.close)
        await listener.open()
        self._tcp_listeners.append(listener)
        return listener

    def _serve_tcp(self, listener: TcpListener, serve: Serve) -> None:
        # Register `close` a second time, so that accepting stops before the server is closed.
        self._stack.push_async_callback(listener.close)
        listener.start(serve)

    def _accept_peers(self, listener: TcpListener) -> None:
        self._peer_front = front = PeerFront(
            self._config.node.name,
            self._config.node.insecure,
            self._config.tls is not None,
            {name: volume.peers for name, volume in self._config.volumes.items()},
            self.workers,
        )
        self._stack.push_async_callback(front.close)
        self._serve_tcp(listener, front.serve)

    async def _serve_metrics(self, listener: TcpListener) -> None:
        # Import it only if metrics are configured: the import takes 0.1 s.
        from repl.control.metrics import MetricsServer

        server = MetricsServer(self)
        self._stack.push_async_callback(server.close)
        await server.start()
        self._serve_tcp(listener, server.serve)

    async def _stop_workers(self) -> None:
        await asyncio.gather(*(worker.stop() for worker in self.workers.values()))

    # Events.

    def _tell_end(self) -> None:
        """Emit the final event. In the event file it shows that no later event was lost."""
        if self._up:
            self._up = False
            self._tell("DAEMON_STOPPED", "The node has stopped.")

    def _tell(self, code: str, text: str, **fields: Any) -> None:
        self._said("", event(code, text, fields)._asdict())

    def _said(self, volume: str, said: dict[str, Any]) -> None:
        """Record an event or log line from a worker, or from the supervisor if `volume` is "".

        An entry with a code goes into the event ring. Every entry is logged, unless the ring's rate
        limit suppressed it.
        """
        code = said.get("code", "")
        taken = not code or self.events.add(
            code,
            str(said.get("level", "")),
            str(said.get("text", "")),
            said.get("fields") or {},
            volume=volume,
            time_s=said.get("time_s"),
        )
        if not taken:
            return
        log = self._log if not volume else logger("volume").bind(volume=volume)
        log_event(log, said)

    # The control API's backend.

    async def status(self) -> Message:
        volumes = await asyncio.gather(*(worker.ask_volume() for worker in self.workers.values()))
        return self._status_of(list(volumes))

    def last_status(self) -> Message:
        return self._status_of([worker.last_volume() for worker in self.workers.values()])

    async def volume(self, name: str) -> Message:
        return self._shown(await self._worker(name).ask_volume())

    async def request(
        self,
        name: str,
        verb: str,
        args: Message,
        timeout_s: float,
        caller_fd: int | None = None,
    ) -> Message:
        worker = self._worker(name)
        # A node name in the arguments must be a configured peer, with two exceptions. `keep` and
        # `source` may name this node. `peer_dead` may name a member that was removed from the
        # configuration, because that node may still be primary.
        own = [self._config.node.name]
        removed = [member["name"] for member in worker.last_volume().get("removed_members", ())]
        for key, known in (("peer", []), ("peer_dead", removed), ("keep", own), ("source", own)):
            if args.get(key) not in known:
                self._check_peer(self._config.volumes[name], args.get(key))
        result = await worker.request(verb, args, timeout_s, caller_fd)
        if verb in PACE_VERBS:
            # A restarted worker must get the same resync pause and rate limit.
            worker.remember("resync_order", result["volume"]["resync_order"])
        if verb in ("connect", "disconnect"):
            worker.remember("cut_by", result["volume"]["cut_by"])
        # Refresh the cached status. A caller may connect an NBD client as soon as `promote`
        # returns, and the NBD listener must not refuse it based on the earlier status.
        await worker.ask_volume()
        return result

    def _status_of(self, volumes: list[Message]) -> Message:
        return {
            "node": self._config.node.name,
            "version": repl.__version__,
            "build": build.kind(),
            "nbd": {
                "socket": self._config.nbd.socket,
                "listen": None if self._config.nbd.listen is None else str(self._config.nbd.listen),
                "tls": self._config.nbd.tls.value,
            }
            | (self._nbd_front.totals() if self._nbd_front is not None else {}),
            "listeners": [listener.status() for listener in self._tcp_listeners],
            "uptime_s": round(time.monotonic() - self._started_s, 1),
            "events": self._event_counts(),
            "volumes": [self._shown(volume) for volume in volumes],
        }

    def _shown(self, volume: Message) -> Message:
        """Add refused peer connections and waiting clients, which the worker does not see."""
        if self._peer_front is not None:
            volume = self._peer_front.with_misfit(volume)
        if (front := self._nbd_front) is None:
            return volume
        run = Path(self._config.node.control).parent
        return with_waiting_clients(
            volume, run, front.held(volume["name"]), front.is_retried(volume)
        )

    def _event_counts(self) -> Message:
        by_severity = dict.fromkeys(SEVERITIES, 0)
        for (_volume, severity), count in self.events.told.items():
            if severity in by_severity:
                by_severity[severity] += count
        streams = self._streams
        return {
            "last_number": self.events.last_number,
            **by_severity,
            "suppressed": self.events.suppressed,
            "unstored": self._event_file.lost,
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

    def _check_peer(self, volume: VolumeSettings, peer: str | None) -> None:
        if peer is not None and peer not in volume.peers:
            raise NoSuchThing(
                f"{volume.name} has no peer {peer}",
                f"its peers are: {', '.join(volume.peers) or 'none'}",
                f"replctl status {volume.name}",
                code="NO_SUCH_PEER",
            )


def worker_settings(config: Config, volume: VolumeSettings) -> dict[str, Any]:
    """Return the `settings` message, the first that a volume's worker receives."""
    peer = config.peers[volume.peers[0]] if volume.peers else None
    return {
        "kind": "settings",
        "node": config.node.name,
        "volume": {
            "name": volume.name,
            "size_bytes": volume.size_bytes,
            "backing": volume.backing,
            "preallocate": volume.preallocate,
            "spin": volume.spin,
            "alone": volume.alone,
            "resync_rate_bytes_max": volume.resync_rate_bytes_max,
        },
        "state_dir": config.node.state_dir,
        "peer": None
        if peer is None
        else {
            "name": peer.name,
            "addresses": [str(address) for address in peer.addresses],
            "fingerprint": peer.fingerprint,
        },
        "tls": None if config.tls is None else dataclasses.asdict(config.tls),
        "listen_peer_port": config.node.listen.port if config.node.listen is not None else None,
        "insecure": config.node.insecure,
        "timeouts": dataclasses.asdict(config.timeouts),
        "when_secondary": config.nbd.when_secondary,
        "nbd_limits": dataclasses.asdict(config.nbd.limits),
        "nbd_writers": volume.writers,
    }
