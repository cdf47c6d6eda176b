"""The rule that decides whether a machine is the node that its files describe. It does no I/O.

Of two machines with one identity, the one at the node's address is the node. A machine without
that address may be a clone, or the node itself: the address comes late, is behind NAT, or was
changed. The hardware and the answer from the address tell these apart.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum

from repl.system.machine import Hardware


class Standing(Enum):
    NODE = "node"
    #: It lacks the node's address, and nothing shows yet whether it is a clone.
    WAITING = "waiting"
    STRANGER = "stranger"


class Likeness(Enum):
    """How a machine compares with the one on which the node last ran."""

    SAME = "same"
    DIFFERENT = "different"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Home:
    """Where a node last ran. It lies in the state directory, so a clone has the original's."""

    node: str
    #: Where the other nodes connect, as HOST:PORT. Empty if the files name only a wildcard.
    address: str
    #: Whether the machine itself has been seen to have that address. Behind NAT it never is.
    is_direct: bool = False
    #: Without a direct address: the IP address from which the machine reached the others.
    source_host: str = ""
    hardware: Hardware = field(default_factory=Hardware)
    #: `Facts.assignment` at that time.
    assignment: str = ""
    #: `Facts.installation_id` at that time.
    installation_id: str = ""
    #: Whether the catalogue has been seen to name `address` for the node.
    is_listed: bool = False
    #: Whether this machine has learned that another one is the node. It holds while that is down.
    is_elsewhere: bool = False


@dataclass(frozen=True, slots=True)
class Facts:
    """What a machine finds out about itself, without asking another."""

    #: As in `Home`, by the present configuration.
    address: str
    has_address: bool
    hardware: Hardware
    source_host: str = ""
    #: Whether it has `Home.source_host`.
    has_former_source: bool = False
    #: Its IP address by the bundle that `cluster join` has installed. Empty without one.
    assignment: str = ""
    #: The id that `cluster replace` makes anew for the bundle. Empty unless the machine has the
    #: bundle's address, because a clone has the bundle too.
    installation_id: str = ""


def compare(former: Hardware, present: Hardware) -> Likeness:
    """Return whether two sets of ids are those of one machine."""
    product_ids = {former.product_id, present.product_id} - {""}
    if len(product_ids) > 1:
        # A container shows its host's id, and may move to another host.
        return Likeness.DIFFERENT if former.cards else Likeness.UNKNOWN
    if former.cards and present.cards:
        return Likeness.SAME if set(former.cards) & set(present.cards) else Likeness.DIFFERENT
    if former.interfaces and former.interfaces == present.interfaces:
        return Likeness.SAME
    return Likeness.UNKNOWN


def judge(
    home: Home | None, facts: Facts, *, other_answers: bool = False, is_dialled: bool = False
) -> Standing:
    """Return what this machine is. `home` is None before the node's first start.

    other_answers: another daemon with the node's name answers at the node's known address.
    is_dialled: a connection for the node has just arrived here, so its address leads here.
    """
    if other_answers:
        return Standing.STRANGER
    if home is None or is_dialled:
        return Standing.NODE
    is_moved = facts.address != home.address
    is_reassigned = facts.assignment not in ("", home.assignment) or _is_reinstalled(home, facts)
    if facts.has_address and (is_reassigned or not is_moved):
        return Standing.NODE
    if home.is_elsewhere:
        return Standing.STRANGER
    likeness = compare(home.hardware, facts.hardware)
    if likeness is Likeness.SAME:
        return Standing.NODE
    if is_moved:
        # A container may get a new address at each start, unless `join` has set it up.
        may_move = likeness is Likeness.UNKNOWN and not facts.assignment
        return Standing.NODE if may_move else Standing.STRANGER
    if likeness is Likeness.DIFFERENT:
        return Standing.NODE if facts.has_former_source else Standing.STRANGER
    return Standing.WAITING if home.is_direct else Standing.NODE


def _is_reinstalled(home: Home, facts: Facts) -> bool:
    """Return whether the operator has made this machine the node since it last ran."""
    return facts.installation_id not in ("", home.installation_id)


def home_of(node: str, former: Home | None, facts: Facts) -> Home:
    """Return the record of a machine that is the node."""
    kept = Home(node, facts.address)
    if former is not None and former.address == facts.address and not former.is_elsewhere:
        kept = former
    if _is_reinstalled(kept, facts):
        # The catalogue may still name the machine that this one replaces.
        kept = replace(kept, installation_id=facts.installation_id, is_listed=False)
    is_direct = facts.has_address or kept.is_direct
    return replace(
        kept,
        is_direct=is_direct,
        # The network may not be up yet.
        source_host="" if is_direct else facts.source_host or kept.source_host,
        hardware=facts.hardware,
        assignment=facts.assignment,
    )


def is_superseded(home: Home, listed_address: str) -> bool:
    """Return whether another machine has become the node, by the catalogue at a daemon's start.

    If the catalogue has never named `home.address`, the change of address is this machine's own.
    """
    return home.is_listed and listed_address != home.address
