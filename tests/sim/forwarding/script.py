"""The lines of a script for `export = "any"`. A client's name is one capital letter.

    export NODE…                export = "any" from their next process on
    A connect NODE [pinned]     a pinned client stays on the primary, as a block device does
    A leave [unnoticed]         it closes its connection; its node may not notice that
    A write|zero|trim|read|flush …          as for a node, but on this client's connection
    link cut | link connect     break only the gateways' link and keep it down | let it be made
    link delay NODE 2s          what that node sends on its present link arrives this late
    link abandon NODE           that node closes its link
    replication cut | replication connect   the same for the other connection

What can be expected: `A open`, `A closed REASON`, `NODE route here|peer|waiting`, `NODE keeps N`,
`NODE replayed N`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from tests.sim.client import Client, Load
from tests.sim.forwarding.link import sockets_of

if TYPE_CHECKING:
    from tests.sim.script import Script

VERBS = ("export", "link", "replication")
#: What a node's gateway shows, by the word of the expectation.
VALUES = {
    "route": lambda node: node.gateway_port.gateway.route.value,
    "keeps": lambda node: str(len(node.gateway_port.gateway.kept)),
    "replayed": lambda node: str(node.gateway_port.gateway.replayed_total),
}


def is_client(word: str) -> bool:
    return len(word) == 1 and word.isupper()


def event(script: Script, verb: str, words: list[str]) -> None:
    world = script.world
    if verb == "export":
        world.export_any(*(world.nodes[name] for name in words))
    elif verb == "replication":
        world.may_replicate = words == ["connect"]
        if words == ["cut"]:
            world.network.reset(spare=sockets_of(world))
    elif words[0] in ("cut", "connect"):
        world.dialer.is_blocked = words == ["cut"]
        if words == ["cut"]:
            world.network.reset(sockets_of(world))
    else:
        port = world.nodes[words[1]].gateway_port
        if words[0] == "delay":
            world.network.delay(port.link.socket.outgoing, float(words[2].rstrip("s")))
        else:
            assert words[0] == "abandon", words[0]
            port.on_link_lost(port.link)


def order(script: Script, name: str, verb: str, words: list[str]) -> None:
    if verb == "connect":
        node, rides = script.world.nodes[words[0]], words[1:] != ["pinned"]
        script.until(lambda: node.accepts_riders if rides else node.serving)
        script.clients[name] = Client(script.world, Load(rides=float(rides)))
        script.clients[name].attach_to(node)
    elif verb == "leave":
        script.clients[name].leave(noticed_s=1000.0 if words == ["unnoticed"] else 0.0)
    else:
        script.clients[name].submit(script.new_op(verb, words))


def condition(client: Client, words: list[str]) -> Callable[[], bool]:
    if words == ["open"]:
        return lambda: client.node is not None
    assert words[0] == "closed", words[0]
    return lambda: client.closed_for == words[1]
