"""A volume's replication link: gives the data path its connections, and explains their absence."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from repl.api.problems import problem_status
from repl.api.schema import PeerStatus, VolumeStatus
from repl.core import queries
from repl.core.model.liveness import LinkAdvice
from repl.core.model.states import Ending
from repl.link import causes, tcp_state
from repl.link.causes import LinkCause
from repl.link.connection import PeerConnection
from repl.link.diagnosis import INCOMING, Diagnosis
from repl.link.origin import address_of
from repl.messages.events import Note, event
from repl.messages.steps import Advice, Steps
from repl.messages.wording.link import KINDS
from repl.node.worker.connector import Connector
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.live_timeouts import timeouts_of
from repl.node.worker_settings import WorkerSettings
from repl.system.tls.stream import TlsSocket

#: So many retransmissions in a row show that the path drops packets, and is not merely busy.
STALL_RETRANSMITS: Final = 2
#: The most different failures that get an event while the peer is away.
REPORTS_MAX: Final = 32


class PeerLink:
    """The link to the peer in `settings`. It outlives a reopening of the volume."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        *,
        on_change: Callable[[], None],
        on_event: Callable[[Note], None],
    ) -> None:
        assert settings.peer is not None
        self._loop = loop
        self._settings = settings
        self._peer = settings.peer
        self._on_change = on_change
        self._on_event = on_event
        self._connector = Connector(
            loop,
            settings,
            forwarding=False,
            is_connected=self._is_connected,
            ping=self._ping,
            connected=self._attach,
            failed=self._on_failed,
        )
        self._diagnosis = Diagnosis(
            settings.timeouts.peer_timeout_s, timeouts_of(settings).meeting_s
        )
        self._engine: DataPath | None = None
        self._dials = False
        #: The connection and its socket, until its end has been recorded.
        self._current: tuple[PeerConnection, socket.socket | TlsSocket] | None = None
        #: Whether the peer has sent its HELLO on it.
        self._is_answered = False
        #: The last sample of the current connection, or else of the previous one.
        self._tcp: tcp_state.TcpState | None = None
        self._reported: set[str] = set()
        #: The remote address of the last connection; empty if this node has dialled it.
        self.incoming_from = ""

    def use(self, engine: DataPath | None, *, dials: bool = True) -> None:
        """Connect `engine` from now on. With None, neither dial nor accept a connection."""
        self._engine = engine
        dials = dials and engine is not None
        if dials and not self._dials:
            self._connector.hurry()  # clients may wait for this connection after a takeover
        self._dials = dials
        self._connector.allow(accepts=engine is not None, dials=dials)

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Use new settings for the connections to come. The current one stays."""
        assert settings.peer is not None
        if settings.peer.addresses != self._peer.addresses:
            self._diagnosis.on_reached()
        self._settings, self._peer = settings, settings.peer
        self._diagnosis.peer_timeout_s = settings.timeouts.peer_timeout_s
        self._diagnosis.meeting_s = timeouts_of(settings).meeting_s
        if self._current is not None:
            self._current[0].set_timeout(settings.timeouts.peer_timeout_s)
        self._connector.reconfigure(settings)

    def take(self, sock: socket.socket) -> None:
        """Take an incoming connection whose preamble the supervisor has checked."""
        self._connector.take(sock)

    def reconnect(self) -> None:
        """End the connection, and dial the best path without a delay."""
        if self._engine is not None:
            self._connector.established()
            self._engine.peers.drop(self._peer.name, "the volume changes to a better network path")

    def on_volume_changed(self) -> None:
        """Note the progress of the handshake."""
        if self._engine is None or not self._is_connected():
            return
        core, name = self._engine.volume, self._peer.name
        if not self._is_answered and core.query(queries.hello_of, name) is not None:
            self._is_answered = True
            self._reported.clear()
            self._diagnosis.on_answered()
        if core.query(queries.is_replicating_to, name):
            self._connector.established()

    def on_lost(self, _name: str, reason: str) -> None:
        """Handle the end of a connection. A newer one may have arrived meanwhile."""
        if not self._is_connected():
            self._record_end(reason)
            self._connector.update()
        self._on_change()

    def poll(self) -> None:
        """Sample the connection, which cannot be asked for its state once it has ended.

        Without one, tell the core of an offer that waits.
        """
        if self._current is not None and self._is_connected():
            self._tcp = tcp_state.sample(self._current[1]) or self._tcp
            self.on_volume_changed()
        elif self._engine is not None and self._connector.is_offering:
            self._engine.volume.peer_holds_offer(self._peer.name)

    @property
    def remote(self) -> str:
        """`Connector.remote`; "" without a connection."""
        return self._connector.remote if self._is_connected() else ""

    def _is_connected(self) -> bool:
        return self._current is not None and not self._current[0].closed

    def _ping(self) -> Callable[[], bool] | None:
        engine = self._engine
        if engine is None or engine.volume.query(queries.hello_of, self._peer.name) is None:
            return None
        answers: list[Callable[[], bool] | None] = []
        engine.run_turn(lambda: answers.append(engine.volume.probe_peer(self._peer.name)))
        return answers[0] if answers else None

    def _attach(self, sock: socket.socket | TlsSocket, is_dialled: bool) -> None:
        engine, name = self._engine, self._peer.name
        assert engine is not None
        if self._is_connected():
            self._record_end("replaced by a newer connection")
        if is_dialled:
            self._diagnosis.on_reached()
        self.incoming_from = "" if is_dialled else _remote_address(sock)
        connection = PeerConnection(
            self._loop,
            sock,
            partial(engine.peers.on_frames, name),
            partial(engine.peers.on_connection_lost, name),
            self._settings.timeouts.peer_timeout_s,
        )
        # The data path reports changes while it closes the old connection. They are not this one's.
        self._current, self._is_answered, self._tcp = None, False, tcp_state.sample(sock)
        engine.peers.add(name, connection)
        self._current = connection, sock
        self._on_change()

    def _record_end(self, reason: str) -> None:
        if self._current is None:
            return
        (connection, _), self._current = self._current, None
        tcp, timeouts = self._tcp, self._settings.timeouts
        silence_s = (timeouts.ping_interval_s + timeouts.peer_timeout_s) / 2
        is_stalled = tcp is not None and (
            tcp.retransmits >= STALL_RETRANSMITS or tcp.silent_s > silence_s
        )
        ending = Ending.BROKEN if connection.broken else connection.ending
        cause = causes.of_end(ending, reason, connection.error, is_stalled=is_stalled)
        if cause.code == "LINK_CORRUPT" and not self._is_answered:
            cause = LinkCause("LINK_NOT_A_PEER", f"the answer is not that of repld: {reason}")
        elif cause.code == "LINK_CLOSED" and not connection.received_bytes:
            cause = causes.UNANSWERED
        elif cause.code == "LINK_CLOSED" and self._has_lost_split_brain():
            cause = LinkCause(
                "LINK_RESTARTED", "the split-brain is resolved, and the nodes reconnect"
            )
        self._diagnosis.on_ended(cause, self._loop.time(), was_answered=self._is_answered)
        if self._engine is not None:
            # The chooser uses a connection at once, so its core gets the refusal, not its dialer.
            code = self._engine.volume.query(queries.refusal_code, self._peer.name)
            self._diagnosis.on_refused(causes.code_of_refusal(code))

    def _has_lost_split_brain(self) -> bool:
        """Return whether the peer is due to close the connection, as a resolution's last step."""
        engine = self._engine
        return engine is not None and engine.volume.query(queries.has_lost_split_brain)

    def _on_failed(self, source: str, cause: LinkCause) -> None:
        # Only the chooser's dials tell the core anything. After a failed offer the chooser may
        # still connect, and a promotion has to go on waiting for that.
        if source != INCOMING and self._connector.is_chooser and self._engine is not None:
            code, sentence = cause.refusal or ("", "")
            self._engine.volume.peer_unreachable(self._peer.name, sentence, code)
        self._diagnosis.on_failed(source, cause, self._loop.time())
        if cause.why not in self._reported and len(self._reported) < REPORTS_MAX:
            self._reported.add(cause.why)
            fields = {"peer": self._peer.name, "cause": cause.code}
            self._on_event(event("PEER_UNREACHABLE", cause.why, fields))

    # Status.

    def status(self, of_core: Callable[[LinkAdvice], VolumeStatus], cut_by: str) -> VolumeStatus:
        """Return the core's status of the volume, with the cause of any trouble with the link."""
        status = of_core(LinkAdvice())
        if cut_by:
            cause: LinkCause | None = LinkCause("LINK_DISABLED", f"{cut_by} disconnected it")
            check: Steps = f"replctl connect {status['name']}"
        elif cause := self._cause(status["peers"][0]):
            check = self._check(cause)
            # The core says more about a refusal that has no check.
            if (check or cause.code == "LINK_RESTARTED") and not status["peers"][0]["in_sync"]:
                status = of_core(LinkAdvice(check, KINDS[cause.code].may_be_down, cause.why))
        (peer,) = status["peers"]
        peer["encrypted"] = self._settings.tls is not None
        peer["link_problem"] = None
        if peer["connection_state"] == "disconnected":
            peer["last_failure"] = "" if cause is None or cut_by else cause.why
            peer["enabled"] = not cut_by
            # Release 0.1.0 says `connecting` only on the chooser, and alerts may rely on that.
            if not cut_by and self._connector.is_chooser:
                peer["connection_state"] = "connecting"
        if cause is None:
            return status
        is_plain = check and not KINDS[cause.code].may_be_down
        next_step = check if is_plain else Advice.from_json(status)
        peer["link_problem"] = problem_status(cause.code, cause.why, next_step)
        return status

    def describe_third(self, third: PeerStatus, cut_by: str) -> None:
        """Add the link's state to the status of the third node. Only a dialled link has trouble."""
        third["encrypted"] = self._settings.tls is not None
        third["link_problem"] = None
        cause = self._cause(third) if self._dials else None
        if third["connection_state"] == "disconnected":
            third["last_failure"] = "" if cause is None else cause.why
            third["enabled"] = not cut_by
        if cause is not None:
            third["link_problem"] = problem_status(cause.code, cause.why, self._check(cause))

    def why_apart(self) -> str:
        """Return why there is no connection; "" if that is not known."""
        cause = self._diagnosis.while_apart(self._loop.time())
        return "" if cause is None else f"{self._peer.name} is not connected: {cause.why}"

    def _cause(self, peer: PeerStatus) -> LinkCause | None:
        now_s, handshake = self._loop.time(), peer.get("last_handshake")
        if peer["connection_state"] == "refused":
            if peer["refusal"]:
                why = f"{peer['name']} refuses the connection: {peer['refusal']}"
                return LinkCause(causes.code_of_refusal(peer["refusal_code"]), why)
            # Two nodes that are no pair end the connection after a refusal.
            has_refused = peer["phase"] == "refused" or bool(self._settings.others)
            if handshake is None or not has_refused:
                return LinkCause("LINK_REFUSED", f"the replica on {peer['name']} was replaced")
            is_version = handshake["rule"] == "protocol-version"
            return LinkCause(
                "LINK_VERSION" if is_version else "LINK_REFUSED", handshake["sentence"]
            )
        if self._is_connected() and self._is_answered:
            return self._diagnosis.while_connected(now_s)
        return self._diagnosis.while_apart(now_s)

    def _check(self, cause: LinkCause) -> Steps:
        volume, name, tcp = self._settings.volume.name, self._peer.name, self._tcp
        if tcp is not None and cause.code in ("LINK_STALLS", "LINK_SILENT"):
            return cause.check(volume, name, tcp.host, tcp.ping_bytes)
        return cause.check(volume, name, self._peer.addresses[0].host)


def _remote_address(sock: socket.socket | TlsSocket) -> str:
    raw = sock.raw if isinstance(sock, TlsSocket) else sock
    with contextlib.suppress(OSError):
        if raw.family != socket.AF_UNIX:
            return str(address_of(raw.getpeername()))
    return "an unknown address"
