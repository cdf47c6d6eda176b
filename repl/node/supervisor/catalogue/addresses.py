"""The nodes' addresses in the catalogue: which ones this node dials, and which it may enter."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from repl.cluster.catalogue.model.entries import Catalogue, NodeEntry, NodeState, Trouble
from repl.config.addresses import Address, parse_address
from repl.config.settings import Config, PeerSettings
from repl.link.origin import is_own_host
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step


def _addresses_of(node: NodeEntry) -> tuple[Address, ...]:
    return tuple(map(parse_address, node.addresses or [node.address]))


def peers_of(catalogue: Catalogue, node: str) -> dict[str, PeerSettings]:
    """Return how `node` reaches each node. With one address, it is on the main network only."""
    own = catalogue.nodes.get(node)
    has_several = own is not None and len(own.addresses) > 1
    return {
        name: PeerSettings(
            name, _addresses_of(each if has_several else replace(each, addresses=()))
        )
        for name, each in catalogue.nodes.items()
    }


def taken(config: Config, catalogue: Catalogue) -> dict[Address, str]:
    """Return the addresses that `config` gives this node and that another has, with its name."""
    return {
        own: other.name
        for other in catalogue.nodes.values()
        if other.name != config.node.name and other.state is not NodeState.REMOVED
        for own in config.node.addresses or [config.main_address]
        if own is not None and any(map(own.collides, _addresses_of(other)))
    }


def may_enter(config: Config, catalogue: Catalogue) -> bool:
    """Return whether this node may write its addresses into the catalogue.

    A machine that really has an address may, or two nodes could never exchange theirs.
    """
    return all(is_own_host(each.host) for each in taken(config, catalogue))


def troubles_of(node: str, owners: Mapping[Address, str]) -> list[Trouble]:
    """Word the result of `taken`."""
    return [
        Trouble(
            "ADDRESS_TAKEN",
            f"{node} is configured with {address}, which is also the address of {owner}",
            Advice(
                Step("compare the configuration with the machine's addresses", "ip -brief address"),
                Step("correct the node that is wrong, and there", "replctl config reload"),
            ),
        )
        for address, owner in owners.items()
    ]


def check_reload(old: Config, new: Config, catalogue: Catalogue) -> None:
    """Raise Refused if a reload would give this node the address of another."""
    known = taken(old, catalogue)
    owners = {each: owner for each, owner in taken(new, catalogue).items() if each not in known}
    for trouble in troubles_of(new.node.name, owners):
        what = "Two nodes cannot have one address."
        raise Refused(what, trouble.why, trouble.advice, code="ADDRESS_TAKEN")
