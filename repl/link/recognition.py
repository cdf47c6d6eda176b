"""Whether a machine that dials under a peer's name is that peer. This module does no I/O.

A copy of a machine has the original's name, files and certificate. Of the two, the one at the
configured address is the node. The source address of a connection cannot decide that alone, because
NAT and routing change it. So in doubt this node asks the configured address who runs there. If no
answer comes, it goes by where it has seen the peer before.

This is no authentication, which TLS does afterwards. docs/internals/connections.md has the rules.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from repl.config.addresses import Address
from repl.link.origin import Origin

#: A machine with several addresses dials from several places. So many are remembered.
PLACES_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class Place:
    """Where a dialer is. Its field names are stored."""

    #: The host that its connection comes from, as this node sees it.
    source: str
    #: The text of `Origin.address`; empty for release 0.4 and older.
    own: str


@dataclass(frozen=True, slots=True)
class Arrival:
    """An incoming connection. Release 0.4 and older tell no origin."""

    source: str
    origin: Origin | None

    @property
    def run_id(self) -> int:
        return 0 if self.origin is None else self.origin.run_id

    @property
    def place(self) -> Place:
        return Place(self.source, "" if self.origin is None else str(self.origin.address))


@dataclass(frozen=True, slots=True)
class Sighting:
    """How this node has last seen a peer. Its field names are stored."""

    #: The peer's addresses in the configuration of that time.
    configured: tuple[str, ...]
    #: 0 for release 0.4 and older.
    run_id: int = 0
    #: The places of that run, newest first.
    places: tuple[Place, ...] = ()
    #: Whether this node has ever reached the peer at those addresses.
    was_reached: bool = False
    #: Whether that run has been seen on two machines at once.
    was_copied: bool = False


@dataclass(frozen=True, slots=True)
class Answer:
    """The reply of the daemon at the configured address."""

    origin: Origin
    #: Whether its machine has the address that the dialer has told as its own.
    has_dialers_host: bool


class NoAnswer(Enum):
    """Why the configured address has given no `Answer`."""

    #: It closed the connection without a word, as release 0.4 does.
    CLOSED = "closed"
    NOBODY = "nobody"


class Verdict(Enum):
    """What a dialer is."""

    PEER = "peer"
    #: Another machine answers for the peer at the configured address.
    DOUBLE = "double"
    #: No daemon answers there, and nothing shows that the dialer is at that address.
    ELSEWHERE = "elsewhere"
    #: An older release dials from an unknown source, and one runs at the configured address. They
    #: may be the same. This node's own dial connects the right one.
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Knowledge:
    """What this node knows about one peer."""

    #: Its addresses as the configuration spells them, and the numeric ones that they stand for.
    configured: tuple[str, ...]
    resolved: frozenset[Address]
    sighting: Sighting | None
    #: Whether a peer that has never been seen may have an address that leads nowhere. In a
    #: cluster it may not, because there each node calls each other.
    allows_wrong_address: bool

    @property
    def current(self) -> Sighting | None:
        """The sighting, unless the peer's addresses have been changed since."""
        is_current = self.sighting is not None and self.sighting.configured == self.configured
        return self.sighting if is_current else None


def is_evident(arrival: Arrival, known: Knowledge) -> bool:
    """Return whether the dialer is the peer, so that the configured address need not be asked."""
    seen = known.current
    if seen is not None and seen.run_id == arrival.run_id and arrival.place in seen.places:
        return True
    if not _comes_from_configured_host(arrival, known):
        return False
    return arrival.origin is None or arrival.origin.address in known.resolved


def judge(arrival: Arrival, known: Knowledge, answer: Answer | NoAnswer) -> Verdict:
    """Judge a dialer that is not evident, by the reply of the configured address."""
    if isinstance(answer, Answer):
        # A copy of a running machine has the run id too, but another address.
        is_same = answer.origin.run_id == arrival.run_id and answer.has_dialers_host
        return Verdict.PEER if is_same else Verdict.DOUBLE
    if arrival.origin is None:
        if answer is NoAnswer.CLOSED:
            return Verdict.UNKNOWN
        return Verdict.PEER if known.sighting is None else Verdict.ELSEWHERE
    return Verdict.PEER if _is_plausible(arrival, arrival.origin, known) else Verdict.ELSEWHERE


def _is_plausible(arrival: Arrival, origin: Origin, known: Knowledge) -> bool:
    """Return whether the dialer is the peer, and merely cannot be dialled."""
    seen, current = known.sighting, known.current
    is_from_configured_host = _comes_from_configured_host(arrival, known)
    if seen is None and known.allows_wrong_address:
        return True
    if current is None and is_from_configured_host:
        return True
    # Behind NAT, only the dialer knows its address. But a copy in another private network may have
    # the same one, so this does not count for an address that this node can reach.
    if origin.address in known.resolved and not (current is not None and current.was_reached):
        return True
    if seen is None:
        return False
    if seen.run_id == origin.run_id and not seen.was_copied:
        return True  # the daemon has changed its address while it ran
    places = seen.places if current is not None else seen.places[:1]
    # A place that this node has only dialled has no source, and a name may not resolve now.
    is_without_nat = current is not None and arrival.source == origin.address.host
    return any(
        place.own == arrival.place.own
        and (is_from_configured_host or is_without_nat or place.source == arrival.source)
        for place in places
    )


def _comes_from_configured_host(arrival: Arrival, known: Knowledge) -> bool:
    # Linux dials every loopback address from 127.0.0.1.
    if Address(arrival.source, 0).is_loopback:
        return any(address.is_loopback for address in known.resolved)
    return any(address.host == arrival.source for address in known.resolved)


def after_arrival(seen: Sighting | None, configured: tuple[str, ...], met: Arrival) -> Sighting:
    """Return the sighting after a dialer has been accepted and authenticated as the peer."""
    seen = _of_run(seen, configured, met.run_id)
    if met.place in seen.places:
        return seen
    return replace(seen, places=(met.place, *seen.places)[:PLACES_MAX])


def after_dial(
    seen: Sighting | None, configured: tuple[str, ...], answer: Answer | NoAnswer
) -> Sighting:
    """Return the sighting after this node has reached the peer at its configured address."""
    if isinstance(answer, Answer):
        seen = after_arrival(seen, configured, Arrival("", answer.origin))
    elif seen is None or seen.configured != configured:
        seen = Sighting(configured)
    return replace(seen, was_reached=True)


def after_double(seen: Sighting, double: Arrival) -> Sighting:
    """Return the sighting after the verdict `DOUBLE`."""
    return replace(seen, was_copied=True) if seen.run_id == double.run_id else seen


def _of_run(seen: Sighting | None, configured: tuple[str, ...], run_id: int) -> Sighting:
    """Forget the places of another run or configuration. A copy may be there by now."""
    if seen is None or seen.configured != configured:
        return Sighting(configured, run_id)
    if seen.run_id != run_id:
        return Sighting(configured, run_id, was_reached=seen.was_reached)
    return seen
