"""How two workers that both dial arrive at one connection.

The node whose name sorts lower is the chooser. A connection that it dials is used at once. One that
the other node dials is only an offer. The chooser takes it if it has no connection and is not about
to get one, and says so with `preamble.TAKEN`. Until then neither node uses it. So crossed dials
never replace each other, and a chooser of an older release, which closes every offer, is not
disturbed.

An incoming connection that finds an established one waits until `repl.link.challenge` has decided
between the two. docs/internals/connections.md has the rules.
"""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable
from typing import Final, NamedTuple

from nbdserver.net.readiness import has_hung_up, is_ready
from repl.link import challenge, preamble, tcp_state
from repl.link.causes import LinkCause
from repl.link.challenge import Outcome, Signs
from repl.link.diagnosis import INCOMING
from repl.link.dialer import Dialer
from repl.link.origin import Origin, origin_on, plain_host
from repl.link.preamble import Preamble
from repl.node.worker.peer_tls import PeerTls
from repl.node.worker_settings import WorkerSettings
from repl.system.tls.stream import TlsSocket

#: How often a waiting connection looks at the established one.
LOOK_INTERVAL_S: Final = 0.05


class _Ping(NamedTuple):
    """A ping on the established connection."""

    sent_s: float
    is_answered: Callable[[], bool]


class Connector:
    """The source of one kind of connection to the peer: for replication, or for forwarding.

    `connected` gets each socket to use, in place of any earlier one, and whether this node dialled
    it. `failed` gets the address or `INCOMING`, and the cause. Call `update` whenever the result of
    `is_connected` may have changed. `ping` asks the current connection for an answer, and returns a
    test for that, or None during its handshake. `settings` must have a peer.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        *,
        forwarding: bool,
        is_connected: Callable[[], bool],
        ping: Callable[[], Callable[[], bool] | None],
        connected: Callable[[socket.socket | TlsSocket, bool], None],
        failed: Callable[[str, LinkCause], None],
    ) -> None:
        assert settings.peer is not None
        self._loop = loop
        self._settings = settings
        self._is_connected = is_connected
        self._send_ping = ping
        self._connected = connected
        self._failed = failed
        self.is_chooser = settings.node < settings.peer.name
        self._tls: PeerTls | None = None
        if settings.tls is not None:
            self._tls = PeerTls(loop, settings, self._on_accepted, self._on_refused)
        self._preamble = Preamble(
            settings.volume.name, settings.node, settings.peer.name, bool(self._tls), forwarding
        )
        self._dialer = self._new_dialer()
        self._accepts = self._dials = False
        #: The socket that `connected` has got last.
        self._current: socket.socket | TlsSocket | None = None
        #: Its other end: the configured address that was dialled, or the host that has dialled.
        self.remote = ""
        #: The newest incoming connection that is not in use yet. On the chooser, it is an offer.
        self._waiting: socket.socket | TlsSocket | None = None
        self._ping: _Ping | None = None
        self._next_look: asyncio.TimerHandle | None = None

    def _new_dialer(self) -> Dialer:
        peer, timeouts = self._settings.peer, self._settings.timeouts
        assert peer is not None
        # The chooser may first have to time out a connection that this node has lost.
        offer_s = timeouts.peer_timeout_s + timeouts.connect_timeout_s
        dialer = Dialer(
            self._loop,
            self._preamble,
            [(address.host, address.port) for address in peer.addresses],
            self._on_dialled,
            self._on_dial_failed,
            connect_timeout_s=timeouts.connect_timeout_s,
            backoff_max_s=timeouts.reconnect_backoff_max_s,
            encrypt=None if self._tls is None else self._tls.encrypt,
            offer_s=None if self.is_chooser else offer_s,
            origin_on=self._origin_on,
        )
        dialer.rank(self._settings.path_ranking.get(peer.name, ()))
        return dialer

    def _origin_on(self, sock: socket.socket) -> Origin | None:
        settings = self._settings
        # A supervisor of release 0.4 gives no run id, and could not answer for one.
        return origin_on(sock, settings.run_id, settings.listen) if settings.run_id else None

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Use new addresses, timeouts, pins and TLS files for the connections to come."""
        old, self._settings = self._settings, settings
        if self._tls is not None:
            self._tls.reconfigure(settings)
        self._drop_waiting()  # the old settings have authenticated it
        if (old.peer, old.timeouts) != (settings.peer, settings.timeouts):
            self._dialer.stop()
            self._dialer = self._new_dialer()
        self._dialer.rank(settings.path_ranking.get(self._preamble.expected, ()))
        self.update()

    def allow(self, *, accepts: bool, dials: bool) -> None:
        """Set whether new connections are accepted and dialled. At first, neither is."""
        self._accepts, self._dials = accepts, dials
        if not accepts:
            self._drop_waiting()
            if self._tls is not None:
                self._tls.close()
        self.update()

    def update(self) -> None:
        """If there is no connection, take the waiting one or dial. Otherwise stop dialling."""
        if self._waiting is not None and self._is_connected():
            self._look_later()
        elif self._waiting is not None and not (self.is_chooser and self._dialer.is_engaged):
            self._take_waiting()
        if self._dials and not self._is_connected():
            self._dialer.start()
        else:
            self._dialer.stop()

    @property
    def is_offering(self) -> bool:
        """Whether the chooser has accepted a connection of this node, and not taken it yet."""
        return self._dialer.is_offering

    def established(self) -> None:
        """Reset the backoff delay. Call it when the connection has proved usable."""
        self._dialer.established()

    def hurry(self) -> None:
        """Cut short the backoff delay, because the peer is known to be reachable."""
        self._dialer.hurry()

    def take(self, sock: socket.socket) -> None:
        """Take an incoming connection whose preamble the supervisor has checked."""
        sock.setblocking(False)
        if self._tls is not None and self._accepts:
            self._tls.take(sock)
        else:
            self._on_accepted(sock)

    def _on_accepted(self, sock: socket.socket | TlsSocket) -> None:
        # A connection that was given up while it waited for this process must replace no other.
        replaces = self.is_chooser or self._is_connected()
        if not self._accepts or (replaces and has_hung_up(sock.fileno())):
            sock.close()
            return
        self._drop_waiting()
        self._waiting = sock
        if self.is_chooser:
            # The peer sends nothing before `TAKEN`, so this reports that it has withdrawn.
            self._loop.add_reader(sock.fileno(), self._drop_waiting)
        if self._is_connected():
            self._challenge()
        self.update()

    def _look_later(self) -> None:
        if self._next_look is None:
            self._next_look = self._loop.call_later(LOOK_INTERVAL_S, self._look)

    def _look(self) -> None:
        self._next_look = None
        if self._is_connected():
            self._challenge()
        self.update()

    def _challenge(self) -> None:
        """Take a step in the decision between the current connection and the waiting one."""
        outcome = self._outcome()
        if outcome is Outcome.KEEP:
            self._drop_waiting()
        elif outcome is Outcome.REPLACE:
            self._take_waiting()

    def _outcome(self) -> Outcome:
        if self._ping is None:
            is_answered = self._send_ping()
            if is_answered is None:
                # Nothing is established yet. If the dials have crossed, the chooser's wins.
                return Outcome.UNDECIDED if self.is_chooser else Outcome.REPLACE
            self._ping = _Ping(self._loop.time(), is_answered)
        if not self._is_connected():
            return Outcome.REPLACE  # the turn that has sent the ping has also ended the connection
        assert self._current is not None
        descriptor = self._current.fileno()
        waited_s = self._loop.time() - self._ping.sent_s
        tcp = tcp_state.sample(self._current)
        signs = Signs(
            waited_s=waited_s,
            has_answered=self._ping.is_answered(),
            silent_s=waited_s if tcp is None else tcp.silent_s,
            has_unread_data=is_ready(descriptor, select.POLLIN),
            has_hung_up=has_hung_up(descriptor),
        )
        return challenge.decide(signs)

    def _take_waiting(self) -> None:
        sock = self._release_waiting()
        if sock is None:
            return
        is_replacement = self._is_connected()
        try:
            if self.is_chooser:
                is_taken = not has_hung_up(sock.fileno()) and sock.sendmsg([preamble.TAKEN]) > 0
            else:
                is_taken = not (is_replacement and has_hung_up(sock.fileno()))
        except OSError:
            is_taken = False
        if is_taken:
            self._use(sock, is_dialled=False)
        else:
            sock.close()

    def _release_waiting(self) -> socket.socket | TlsSocket | None:
        sock = self._waiting
        self._waiting = None
        self._ping = None
        if self._next_look is not None:
            self._next_look.cancel()
            self._next_look = None
        if sock is not None and self.is_chooser:
            self._loop.remove_reader(sock.fileno())
        return sock

    def _drop_waiting(self) -> None:
        if (sock := self._release_waiting()) is not None:
            sock.close()

    def _on_refused(self, cause: LinkCause) -> None:
        self._failed(INCOMING, cause.after("a peer's connection was refused"))

    def _on_dialled(self, sock: socket.socket | TlsSocket) -> None:
        self._use(sock, is_dialled=True)
        self.update()

    def _use(self, sock: socket.socket | TlsSocket, *, is_dialled: bool) -> None:
        self._current = sock
        if is_dialled:
            self.remote = str(self._dialer.address)
        else:
            self.remote = plain_host(tcp.host) if (tcp := tcp_state.sample(sock)) else ""
        self._ping = None
        self._connected(sock, is_dialled)

    def _on_dial_failed(self, address: str, cause: LinkCause) -> None:
        self._failed(address, cause)
        self.update()
