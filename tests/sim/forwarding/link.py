"""The link between the two gateways: their messages on a connection of the simulated network.

A message travels as a few placeholder bytes, so every fault of the network applies to it. The link
also has faults of its own, which leave the connection for replication alone.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from tests.sim.network import Loop, Socket

if TYPE_CHECKING:
    from tests.sim.forwarding.port import GatewayPort
    from tests.sim.world import World

DIAL_INTERVAL_S = 0.1
_PLACEHOLDER = bytes(4)
#: The first message of the dialer. The acceptor's gateway learns of the link when it arrives.
PREAMBLE = object()


class LinkEnd:
    """One process's end of a connection."""

    def __init__(self, port, socket, incoming: deque, outgoing: deque) -> None:
        self.socket = socket
        self._port = port
        self._incoming, self._outgoing = incoming, outgoing
        self._received_bytes = 0
        self._loop: Loop = port.loop
        self._loop.own(socket)
        self._loop.add_reader(socket.fileno(), self._on_readable)

    def send(self, message) -> None:
        self._outgoing.append(message)
        self.socket.outgoing.send(_PLACEHOLDER)

    def close(self, *, silent: bool = False) -> None:
        self._loop.remove_reader(self.socket.fileno())
        if silent:
            self.socket.vanish()
        self.socket.close()

    def _on_readable(self) -> None:
        buffer = bytearray(256)
        try:
            count = self.socket.recv_into(memoryview(buffer))
        except ConnectionResetError:
            count = 0
        if not count or any(buffer):
            self._port.on_link_lost(self)
            return
        whole, self._received_bytes = divmod(self._received_bytes + count, len(_PLACEHOLDER))
        self._port.on_messages(self, [self._incoming.popleft() for _ in range(whole)])


def sockets_of(world: World) -> list[Socket]:
    """Return the ends of the link that the gateways use now."""
    ports = [node.gateway_port for node in world.nodes.values()]
    return [port.link.socket for port in ports if port is not None and port.link is not None]


class Dialer:
    """`alpha` dials `beta` whenever it has no link."""

    def __init__(self, world: World) -> None:
        self._world = world
        #: No link can be made, although the nodes may replicate.
        self.is_blocked = False
        self._dial()

    def _dial(self) -> None:
        world = self._world
        world.clock.after(DIAL_INTERVAL_S * (0.5 + world.dice.forwarding.random()), self._dial)
        first, second = world.alpha, world.beta
        if world.mover is not None:
            first, second = world.mover.settled_pair
            self._part_from_the_third(first, second)
        if self.is_blocked or world.network.cut or world.network.stalled:
            return
        alpha: GatewayPort | None = first.gateway_port
        beta: GatewayPort | None = second.gateway_port
        if alpha is None or beta is None or alpha.link is not None or first.backlog.frozen:
            return
        if first.stopping or second.stopping:
            return
        ours, theirs = world.network.connect(first.name, second.name)
        there, back = deque(), deque()
        beta.ends.append(LinkEnd(beta, theirs, there, back))
        end = LinkEnd(alpha, ours, back, there)
        end.send(PREAMBLE)
        alpha.ends.append(end)
        alpha.on_messages(end, [PREAMBLE])

    def _part_from_the_third(self, *pair) -> None:
        """A worker closes the link to a node that has left, whose clients then go elsewhere."""
        names = {node.name for node in pair}
        for node in self._world.every.values():
            port = node.gateway_port
            for client in [] if node in pair else list(node.clients):
                client.leave()
            for end in [] if port is None or node.backlog.frozen else list(port.ends):
                if node in pair and end.socket.outgoing.receiver not in names:
                    port.on_link_lost(end)
