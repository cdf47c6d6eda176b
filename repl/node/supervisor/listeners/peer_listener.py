"""The peer listener: reads each connection's preamble and passes the socket to the right worker.

It owns an accepted connection until the 256-byte preamble (`repl.link.preamble`) is verified. It
must never read past the preamble of a connection that it passes on, let one connection delay
another, or reply to bytes that are not a preamble. If it refuses a well-formed preamble, it sends
one frame with the reason and logs one line. A copy of a peer's machine is refused here, before it
can affect a worker or the status of a volume.

On a Unix socket it takes only this node's own devices. The file's mode authenticates them.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from repl.api.problems import problem_status, with_advice
from repl.api.schema import VolumeStatus
from repl.api.status import is_connected
from repl.config.addresses import Address
from repl.config.settings import Config
from repl.link import preamble, probe
from repl.link.causes import LinkCause, LinkFailure, code_of_refusal
from repl.link.origin import address_of
from repl.link.preamble import Preamble, PreambleError, PreambleVersionError
from repl.link.recognition import Arrival, Verdict
from repl.messages.steps import Advice
from repl.messages.wording.link import KINDS
from repl.messages.wording.reasons import quoted, several
from repl.node.logs import RepeatLimit, logger
from repl.node.supervisor.listeners.holder_listener import HolderListener
from repl.node.supervisor.listeners.missing_volumes import MissingVolumes
from repl.node.supervisor.recognition.peer_recognition import PeerRecognition
from repl.node.supervisor.recognition.rivals import Rivals
from repl.node.supervisor.recognition.strangers import Strangers
from repl.node.supervisor.remote.remote_callers import RemoteCallers
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.system.background import spawn

#: The time allowed from accept until the worker has the socket, including a worker restart.
PREAMBLE_TIMEOUT_S: Final = 5.0
#: Less than that, so that the probes on a broken path leave no lines in the log.
PROBE_TIMEOUT_S: Final = 4.0
#: The most connections without a verified preamble. Beyond this, the oldest is closed. A real peer
#: sends its preamble at once, so a flood of silent connections cannot lock it out.
UNVERIFIED_CONNECTIONS_MAX: Final = 64
#: After a refusal, read and discard up to this much. Closing a socket with unread data resets the
#: connection, which could destroy the refusal before the dialer reads it.
DRAIN_BYTES_MAX: Final = 64 << 10
DRAIN_TIMEOUT_S: Final = 1.0
#: The delay after `accept` fails, as it does when descriptors or memory run out.
ACCEPT_PAUSE_S: Final = 0.5
#: How long status shows a configuration mismatch after the last refusal. A refused peer redials
#: every few seconds, so the note stays until the mismatch is fixed and then soon disappears.
MISMATCH_SHOWN_S: Final = 15.0
#: The refusals after `replctl disconnect` and `replctl volume stop`. The rest are mismatches.
CUT_OFF: Final = "disconnected"
STOPPED: Final = "stopped"


class PeerListener:
    """The peer listener. It accepts connections on each socket passed to `serve`."""

    def __init__(
        self,
        config: Config,
        workers: Mapping[str, WorkerProcess],
        callers: RemoteCallers | None = None,
        holders: HolderListener | None = None,
        strangers: Strangers | None = None,
    ) -> None:
        self.strangers = strangers or Strangers(lambda *_event, **_fields: None)
        self.recognition = PeerRecognition(config)
        self._rivals = Rivals()
        self._callers = callers
        self._holders = holders
        self.missing = MissingVolumes(config.volumes)
        self._config = config
        self._workers = workers
        #: The tasks of unverified connections, as an ordered set, oldest first.
        self._unverified: dict[asyncio.Task[None], None] = {}
        self._log = logger("peers")
        self._limit = RepeatLimit()
        #: Volume name → why its peer's last connection was not passed on, and when that was.
        self._mismatches: dict[str, tuple[LinkCause, float]] = {}

    def reconfigure(self, config: Config) -> None:
        """Judge the connections to come by a new configuration."""
        for name, peer in self._config.peers.items():
            if name not in config.peers or config.peers[name].addresses != peer.addresses:
                self.strangers.forget(name)
        self._config = config
        self.recognition.reconfigure(config)
        self._mismatches.clear()
        self.missing.on_present(config.volumes)

    def on_connected(self, volume: str, fields: Mapping[str, Any]) -> None:
        """Take the fields of a worker's event `PEER_CONNECTED`."""
        peer = fields.get("peer")
        if peer in self._config.peers and "incoming_from" in fields:
            self._rivals.on_connected(volume, peer)
            self.recognition.on_connected(peer, fields["incoming_from"])

    def with_strangers(self, volume: VolumeStatus) -> VolumeStatus:
        """Return `volume` with the machines that have lately posed as another of its nodes."""
        settings = self._config.volumes.get(volume["name"])
        names = () if settings is None else settings.linked_nodes
        return volume | {"strangers": self.strangers.of_nodes(names)}

    def with_mismatch(self, volume: VolumeStatus) -> VolumeStatus:
        """Return `volume`, with the reason added if this node recently refused its peer.

        The worker never sees a refused connection. It learns the cause only if its own dial
        reaches the peer.
        """
        found = self._mismatches.get(volume["name"])
        if found is None or time.monotonic() - found[1] > MISMATCH_SHOWN_S or not volume["peers"]:
            return volume
        cause, peer = found[0], volume["peers"][0]
        known = peer.get("link_problem")
        if peer["connection_state"] not in ("disconnected", "connecting") or (
            known and known["code"] in KINDS and LinkCause(known["code"], "").rank <= cause.rank
        ):
            return volume
        # Keep the worker's own text, which may report a disk problem or a needed operator action.
        before, otherwise = volume["why"], Advice.from_json(volume)
        told, fix = several(quoted(cause.why)).why, cause.check(volume["name"], peer["name"])
        return with_advice(volume, fix + otherwise.after("otherwise")) | {
            "why": f"{before.rstrip('.')}. {told}" if before else told,
            "peers": [peer | {"link_problem": problem_status(cause.code, cause.why, fix)}],
        }

    def _note(self, volumes: Iterable[str], code: str, sentence: str) -> None:
        cause = LinkCause(code, f"a connection was refused on this node: {sentence.rstrip('.')}")
        for name in self._config.volumes.keys() & volumes:
            self._mismatches[name] = cause, time.monotonic()

    async def close(self) -> None:
        """Drop the connections that are not verified. Cancel `serve` first."""
        tasks = [*self._unverified]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.recognition.close()

    async def serve(self, listening: socket.socket) -> None:
        """Accept peers on a listening socket until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            try:
                sock, remote = await loop.sock_accept(listening)
            except OSError as error:
                self._limit.write(
                    self._log.error, "accept", f"Cannot accept a peer: {error.strerror}."
                )
                self._note(
                    self._config.volumes, "LINK_LOCAL", f"accepting failed: {error.strerror}"
                )
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            sock.setblocking(False)
            task = spawn(loop, self._admit(sock, remote), "peer preamble")
            self._unverified[task] = None
            task.add_done_callback(partial(self._on_task_done, sock=sock))
            if len(self._unverified) > UNVERIFIED_CONNECTIONS_MAX:
                oldest = next(iter(self._unverified))
                del self._unverified[oldest]
                oldest.cancel()

    def _on_task_done(self, task: asyncio.Task[None], sock: socket.socket) -> None:
        # A task that is cancelled before it first runs never closes its socket.
        sock.close()
        self._unverified.pop(task, None)

    async def _admit(self, sock: socket.socket, remote: Any) -> None:
        is_local = sock.family == socket.AF_UNIX
        host, port = ("this node", 0) if is_local else (str(remote[0]), int(remote[1]))
        with sock:
            try:
                async with asyncio.timeout(PREAMBLE_TIMEOUT_S):
                    await self._route(sock, host, port)
            except TimeoutError:
                self._drop(host, "it did not send a whole preamble, or its worker was not up")
            except PreambleError as error:
                if isinstance(error, PreambleVersionError):
                    self._note([error.volume], "LINK_VERSION", str(error))
                self._drop(host, str(error))
            except LinkFailure as failure:
                self._drop(host, str(failure))
            except OSError as error:
                self._drop(host, str(error.strerror))

    async def _route(self, sock: socket.socket, host: str, port: int) -> None:
        asked = preamble.decode(await _read_exactly(sock, preamble.PREAMBLE_BYTES))
        if sock.family == socket.AF_UNIX:
            await self._take_own_device(sock, asked, host)
            return
        if asked.device:
            await self._take_device(sock, asked, host)
            return
        if asked.volume == preamble.FROM_STRANGER:
            await self._take_announcement(sock, asked, host)
            return
        if asked.question:
            await self._answer_question(sock, asked, host)
            return
        remote = address_of((host, port))
        arrival = Arrival(remote.host, asked.origin)
        verdict = await self._judge(asked, arrival)
        if verdict in (Verdict.DOUBLE, Verdict.ELSEWHERE):
            await self._refuse_stranger(sock, asked, arrival, verdict)
            return
        if asked.call:
            await self._take_call(sock, asked, arrival)
            return
        # The volume may be stopped during the wait. The peer must learn that at once, because it
        # cannot be promoted while its connection is in the handshake.
        while (refusal := self._refusal(asked, host)) is None:
            if self._workers[asked.volume].is_responsive:
                break
            await self._workers[asked.volume].changed(PREAMBLE_TIMEOUT_S)
        if refusal is not None:
            code, sentence = refusal
            if code == "unknown-volume" and asked.sender in self._config.peers:
                self.missing.on_asked(asked.volume, asked.sender)
            if code not in (CUT_OFF, STOPPED) and not asked.forwarding:
                self._note(self._concerned(asked), code_of_refusal(code), sentence)
            self._limit.write(
                self._log.info if code == STOPPED else self._log.warning,
                f"{host} {code} {asked.volume}",
                f"Refused a peer's connection: {sentence}",
                code=code,
                address=host,
            )
            worker = self._workers.get(asked.volume)
            primary = worker is not None and worker.last_volume().get("role") == "primary"
            await _send_last(sock, preamble.encode_refusal(code, sentence, primary=primary))
            return
        if not asked.forwarding:
            self._mismatches.pop(asked.volume, None)
            self._watch_for_rival(asked, arrival)
        if verdict is Verdict.UNKNOWN:
            return  # a refusal would show in the status of a peer that has done nothing wrong
        if not asked.forwarding:
            self.recognition.on_admitted(asked.sender, remote, arrival)
        worker = self._workers[asked.volume]
        message = {
            "kind": "peer",
            "from": asked.sender,
            "address": str(Address(host, port)),
            "forwarding": asked.forwarding,
        }
        if not worker.pass_socket(message, sock):
            self._drop(host, f"the worker of {asked.volume} cannot accept a connection now")

    async def _answer_question(self, sock: socket.socket, asked: Preamble, host: str) -> None:
        if refusal := self._wrong_node(asked) or self._wrong_tls(asked, host):
            await _send_last(sock, preamble.encode_refusal(*refusal))
        elif asked.volume == preamble.PROBE:
            with contextlib.suppress(OSError):  # the prober reports a failure
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    await probe.answer(sock, self.recognition.reply_to(asked, sock))
        else:
            await _send_last(sock, self.recognition.reply_to(asked, sock))

    async def _judge(self, asked: Preamble, arrival: Arrival) -> Verdict | None:
        """Return what the dialer is; None if it will be refused for its names or for TLS."""
        is_wrong = self._wrong_node(asked) or self._wrong_tls(asked, arrival.source)
        if is_wrong or asked.sender not in self._config.peers:
            return None
        if asked.call:
            return await self.recognition.judge_caller(asked.sender, arrival)
        return await self.recognition.judge(asked.sender, arrival)

    async def _refuse_stranger(
        self, sock: socket.socket, asked: Preamble, arrival: Arrival, verdict: Verdict
    ) -> None:
        me, name = self._config.node.name, asked.sender
        host = _host_of(arrival)
        if verdict is Verdict.DOUBLE:
            why = f"another machine answers at the address of {name}"
        else:
            why = f"it is not at the address that {me} has for {name}"
        sentence = f"{me} does not take the machine at {host} for {name}: {why}."
        # A node of a cluster that has a new address may dial just before this node learns of it.
        if verdict is Verdict.DOUBLE or self._keeps_dialling(preamble.NO_VOLUME, name, host):
            self.strangers.on_seen(name, host)
        text = f"Refused a stranger's connection: {sentence}"
        self._limit.write(
            self._log.warning, f"{host} stranger", text, code="STRANGER", address=host
        )
        worker = self._workers.get(asked.volume)
        primary = worker is not None and worker.last_volume().get("role") == "primary"
        await _send_last(sock, preamble.encode_refusal("stranger", sentence, primary=primary))

    def _watch_for_rival(self, asked: Preamble, arrival: Arrival) -> None:
        """Name a dialer that keeps coming although the volume is connected to its peer."""
        peers = self._workers[asked.volume].last_volume()["peers"]
        if not any(each["name"] == asked.sender and is_connected(each) for each in peers):
            return
        host = _host_of(arrival)
        if self._keeps_dialling(asked.volume, asked.sender, host):
            self.strangers.on_seen(asked.sender, host)

    def _keeps_dialling(self, volume: str, peer: str, host: str) -> bool:
        timeouts = self._config.timeouts
        window_s = timeouts.connect_timeout_s + timeouts.reconnect_backoff_max_s
        return self._rivals.is_rival(volume, peer, host, time.monotonic(), window_s)

    async def _take_device(self, sock: socket.socket, asked: Preamble, host: str) -> None:
        config, me = self._config, self._config.node.name
        is_known = asked.sender in (me, *config.peers) and asked.expected == me
        if refusal := self._wrong_tls(asked, host):
            self._drop(host, refusal[1].rstrip("."))
        elif config.cluster is None or self._holders is None or not is_known:
            self._drop(host, f"{me} serves no device of {asked.sender} as {asked.expected}")
        else:
            await self._holders.take(sock, asked)

    async def _take_own_device(self, sock: socket.socket, asked: Preamble, host: str) -> None:
        me = self._config.node.name
        if self._holders is not None and asked.device and asked.sender == asked.expected == me:
            await self._holders.take(sock, replace(asked, tls=False))
        else:
            self._drop(host, f"this socket is only for the devices of {me}")

    async def _take_announcement(self, sock: socket.socket, asked: Preamble, host: str) -> None:
        """Note a machine that has found itself to be a stranger. It repeats that for ever."""
        me = self._config.node.name
        is_known = asked.sender in (me, *self._config.peers) and asked.expected == me
        if is_known and self._wrong_tls(asked, host) is None:
            self.strangers.on_seen(asked.sender, host.removeprefix("::ffff:"))
        refusal = self._wrong_node(asked) or ("stranger", f"{me} takes no call of a stranger.")
        await _send_last(sock, preamble.encode_refusal(*refusal))

    async def _take_call(self, sock: socket.socket, asked: Preamble, arrival: Arrival) -> None:
        config, callers = self._config, self._callers
        host = arrival.source
        me, refusal = config.node.name, self._wrong_node(asked) or self._wrong_tls(asked, host)
        if refusal is None:
            if config.cluster is None or callers is None:
                refusal = "no-cluster", f"{me} has no [cluster] table."
            elif asked.sender not in config.peers:
                refusal = "unknown-sender", f"{me} knows no node {asked.sender}."
            elif callers.is_full:
                refusal = "busy", f"{me} has too many calls in progress."
            else:
                await callers.take(sock, config.peers[asked.sender], has_tls=asked.tls)
                if arrival.origin is not None:
                    self.recognition.on_authenticated(asked.sender, arrival)
                return
        code, sentence = refusal
        text = f"Refused a node's call: {sentence}"
        self._limit.write(self._log.warning, f"{host} {code}", text, code=code, address=host)
        await _send_last(sock, preamble.encode_refusal(code, sentence))

    def _concerned(self, asked: Preamble) -> list[str]:
        """Return the volumes that a refused peer may have meant."""
        volumes = self._config.volumes
        if asked.volume in volumes:
            volume = volumes[asked.volume]
            # A retired replica dials until its node removes it.
            is_retired = volume.entry_id and asked.sender not in volume.linked_nodes
            return [] if is_retired else [asked.volume]
        return [name for name, volume in volumes.items() if asked.sender in volume.peers]

    def _refusal(self, asked: Preamble, host: str) -> tuple[str, str] | None:
        """Return the code and message of a refusal, or None if the connection is acceptable."""
        config = self._config
        me = config.node.name
        if refusal := self._wrong_node(asked):
            return refusal
        if asked.volume not in config.volumes or asked.volume not in self._workers:
            return "unknown-volume", f"{me} has no volume {asked.volume}."
        volume = config.volumes[asked.volume]
        if asked.sender not in volume.linked_nodes:
            return "unknown-sender", (
                f"{asked.sender} is not a peer of the volume {asked.volume} on {me}."
            )
        if refusal := self._wrong_tls(asked, host):
            return refusal
        if self._workers[asked.volume].why_stopped is not None:
            return STOPPED, f"{asked.volume} is stopped on {me}."
        if by := self._workers[asked.volume].instructions.cut_by:
            return CUT_OFF, f"{by} disconnected {asked.volume} from {asked.sender} there."
        if asked.forwarding and config.volumes[asked.volume].export != "any":
            return "export-primary", (
                f"{me} takes no forwarded requests for {asked.volume}: its configuration does not "
                'say export = "any".'
            )
        return None

    def _wrong_node(self, asked: Preamble) -> tuple[str, str] | None:
        me = self._config.node.name
        if asked.sender == me:
            return "own-address", (
                f"{me} reached a node that is named {me} as well: the address of "
                f"{asked.expected} in its configuration is its own, or two nodes share a name."
            )
        if asked.expected != me:
            return "wrong-node", (
                f"{asked.sender} expects {asked.expected} at this address, but this is {me}."
            )
        return None

    def _wrong_tls(self, asked: Preamble, host: str) -> tuple[str, str] | None:
        config = self._config
        me, has_tls = config.node.name, config.tls is not None
        if has_tls and not asked.tls:
            return "tls-required", (
                f"{me} accepts encrypted connections only: {asked.sender} needs a [tls] table too."
            )
        if asked.tls and not has_tls:
            return "tls-unknown", (
                f"{asked.sender} wants an encrypted connection, but {me} has no [tls] table."
            )
        if not has_tls and not config.node.insecure and not is_loopback(host):
            return "plaintext", (
                f"{me} accepts plaintext connections from its own machine only, as long as its "
                "configuration has no [tls] table and does not say [node] insecure = true."
            )
        return None

    def _drop(self, host: str, why: str) -> None:
        self._limit.write(
            self._log.warning, f"{host} {why}", f"Dropped a connection: {why}.", address=host
        )


def _host_of(arrival: Arrival) -> str:
    """Return the address by which an operator finds a dialer. Its source may be a router's."""
    return arrival.source if arrival.origin is None else arrival.origin.address.host


def is_loopback(host: str) -> bool:
    """Return whether a numeric address is a loopback address, including IPv4-mapped ones."""
    return Address(host.partition("%")[0], 0).is_loopback


async def _read_exactly(sock: socket.socket, size_bytes: int) -> bytes:
    loop = asyncio.get_running_loop()
    received = bytearray()
    while len(received) < size_bytes:
        part = await loop.sock_recv(sock, size_bytes - len(received))
        if not part:
            raise PreambleError(f"it closed after {len(received)} bytes of its preamble")
        received += part
    return bytes(received)


async def _send_last(sock: socket.socket, frame: bytes) -> None:
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError, TimeoutError):
        async with asyncio.timeout(DRAIN_TIMEOUT_S):
            await loop.sock_sendall(sock, frame)
            sock.shutdown(socket.SHUT_WR)
            drained_bytes = 0
            while drained_bytes < DRAIN_BYTES_MAX:
                part = await loop.sock_recv(sock, 4096)
                if not part:
                    return
                drained_bytes += len(part)
