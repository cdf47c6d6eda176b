"""How two workers that both dial arrive at one connection.

The node whose name sorts lower is the chooser. A connection that it dials is used at once. One that
the other node dials is only an offer. The chooser takes it if it has no connection and is not about
to get one, and says so with `preamble.TAKEN`. Until then neither node uses it. So crossed dials
never replace each other, and a chooser of an older release, which closes every offer, is not
disturbed. docs/internals/peer-protocol.md has the rules.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

from nbdserver.net.readiness import has_hung_up
from repl.link import preamble
from repl.link.causes import LinkCause
from repl.link.diagnosis import INCOMING
from repl.link.dialer import Dialer
from repl.link.preamble import Preamble
from repl.node.worker.peer_tls import PeerTls
from repl.node.worker_settings import WorkerSettings
from repl.system.tls.stream import TlsSocket


class Connector:
    """The source of one kind of connection to the peer: for replication, or for forwarding.

    `connected` gets each socket to use, in place of any earlier one, and whether this node dialled
    it. `failed` gets the address or `INCOMING`, and the cause. Call `update` whenever the result of
    `is_connected` may have changed. `settings` must have a peer.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: WorkerSettings,
        *,
        forwarding: bool,
        is_connected: Callable[[], bool],
        connected: Callable[[socket.socket | TlsSocket, bool], None],
        failed: Callable[[str, LinkCause], None],
    ) -> None:
        assert settings.peer is not None
        self._loop = loop
        self._settings = settings
        self._is_connected = is_connected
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
        #: The peer's newest offer, which waits until the chooser needs it.
        self._offer: socket.socket | TlsSocket | None = None

    def _new_dialer(self) -> Dialer:
        peer, timeouts = self._settings.peer, self._settings.timeouts
        assert peer is not None
        # The chooser may first have to time out a connection that this node has lost.
        offer_s = timeouts.peer_timeout_s + timeouts.connect_timeout_s
        return Dialer(
            self._loop,
            self._preamble,
            [(address.host, address.port) for address in peer.addresses],
            self._on_dialled,
            self._on_dial_failed,
            connect_timeout_s=timeouts.connect_timeout_s,
            backoff_max_s=timeouts.reconnect_backoff_max_s,
            encrypt=None if self._tls is None else self._tls.encrypt,
            offer_s=None if self.is_chooser else offer_s,
        )

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Use new addresses, timeouts, pins and TLS files for the connections to come."""
        old, self._settings = self._settings, settings
        if self._tls is not None:
            self._tls.reconfigure(settings)
        self._drop_offer()  # the old settings have authenticated it
        if (old.peer, old.timeouts) != (settings.peer, settings.timeouts):
            self._dialer.stop()
            self._dialer = self._new_dialer()
        self.update()

    def allow(self, *, accepts: bool, dials: bool) -> None:
        """Set whether new connections are accepted and dialled. At first, neither is."""
        self._accepts, self._dials = accepts, dials
        if not accepts:
            self._drop_offer()
            if self._tls is not None:
                self._tls.close()
        self.update()

    def update(self) -> None:
        """If there is no connection, take the waiting offer or dial. Otherwise stop dialling."""
        if self._offer is not None and not (self._is_connected() or self._dialer.is_engaged):
            self._take_offer()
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
        if self.is_chooser:
            self._drop_offer()
            self._offer = sock
            # The peer sends nothing before `TAKEN`, so this reports that it has withdrawn.
            self._loop.add_reader(sock.fileno(), self._drop_offer)
        else:
            self._connected(sock, False)
        self.update()

    def _take_offer(self) -> None:
        sock = self._release_offer()
        assert sock is not None
        try:
            is_taken = not has_hung_up(sock.fileno()) and sock.sendmsg([preamble.TAKEN]) > 0
        except OSError:
            is_taken = False
        if is_taken:
            self._connected(sock, False)
        else:
            sock.close()

    def _release_offer(self) -> socket.socket | TlsSocket | None:
        sock, self._offer = self._offer, None
        if sock is not None:
            self._loop.remove_reader(sock.fileno())
        return sock

    def _drop_offer(self) -> None:
        if (sock := self._release_offer()) is not None:
            sock.close()

    def _on_refused(self, cause: LinkCause) -> None:
        self._failed(INCOMING, cause.after("a peer's connection was refused"))

    def _on_dialled(self, sock: socket.socket | TlsSocket) -> None:
        self._connected(sock, True)
        self.update()

    def _on_dial_failed(self, address: str, cause: LinkCause) -> None:
        self._failed(address, cause)
        self.update()
