"""In every short history on every kind of network, the peer gets in and its copy does not."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace

import pytest

from repl.config.addresses import Address
from repl.link import recognition
from repl.link.origin import Origin
from repl.link.recognition import Answer, Arrival, Knowledge, NoAnswer, Place, Sighting, Verdict

PORT = 7790
STEPS_MAX = 4


@dataclass(frozen=True)
class Network:
    """The configured host, and where the peer and its copy dial from."""

    configured: str
    peer: Place
    copy: Place
    can_be_dialled: bool = True
    is_older: bool = False


def both_ways(name: str, network: Network) -> dict[str, Network]:
    return {name: network, f"{name}, one way": replace(network, can_be_dialled=False)}


DIRECT = Network("10.0.0.1", Place("10.0.0.1", "10.0.0.1"), Place("10.0.0.9", "10.0.0.9"))
OTHER_SOURCE = replace(DIRECT, peer=Place("10.1.0.1", "10.1.0.1"))
ROUTER = "192.0.2.1"
SAME_NAT = Network(ROUTER, Place(ROUTER, "10.0.0.1"), Place(ROUTER, "10.0.0.9"))
NETWORKS = {
    **both_ways("direct", DIRECT),
    **both_ways("other source", OTHER_SOURCE),
    **both_ways("both behind one NAT", SAME_NAT),
    **both_ways("private address behind NAT", replace(SAME_NAT, configured="10.0.0.1")),
    **both_ways(
        "containers",
        Network("10.0.0.1", Place("10.0.0.1", "172.17.0.2"), Place("10.0.0.9", "172.17.0.2")),
    ),
    **both_ways("0.4", replace(DIRECT, is_older=True)),
    **both_ways("0.4, other source", replace(OTHER_SOURCE, is_older=True)),
    "same address in another network": replace(DIRECT, copy=Place(ROUTER, "10.0.0.1")),
}


class World:
    """One node's view of its peer. It uses the rule as `PeerRecognition` does."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.sighting: Sighting | None = None
        self.runs = itertools.count(1)
        self.peer_run = next(self.runs)
        self.is_peer_up = True
        self.is_cluster = False

    @property
    def configured(self) -> tuple[str, ...]:
        return (f"{self.network.configured}:{PORT}",)

    def ask(self, doubted: Origin | None) -> Answer | NoAnswer:
        network = self.network
        if not (self.is_peer_up and network.can_be_dialled):
            return NoAnswer.NOBODY
        if network.is_older:
            return NoAnswer.CLOSED
        has_host = doubted is not None and doubted.address.host == network.peer.own
        answer = Answer(Origin(self.peer_run, Address(network.peer.own, PORT)), has_host)
        self.sighting = recognition.after_dial(self.sighting, self.configured, answer)
        return answer

    def arrive(self, place: Place, run_id: int) -> Verdict:
        origin = None if self.network.is_older else Origin(run_id, Address(place.own, PORT))
        arrival = Arrival(place.source, origin)
        resolved = frozenset({Address(self.network.configured, PORT)})
        known = Knowledge(self.configured, resolved, self.sighting, not self.is_cluster)
        verdict = Verdict.PEER
        if not recognition.is_evident(arrival, known):
            verdict = recognition.judge(arrival, known, self.ask(origin))
        if verdict is Verdict.PEER:
            self.sighting = recognition.after_arrival(self.sighting, self.configured, arrival)
            self.ask(None)
        elif verdict is Verdict.DOUBLE and self.sighting is not None:
            self.sighting = recognition.after_double(self.sighting, arrival)
        return verdict

    # The steps of a history. Each checks its own claim.

    def peer_dials(self) -> None:
        if self.is_peer_up:
            verdict = self.arrive(self.network.peer, self.peer_run)
            if verdict is Verdict.UNKNOWN and self.network.can_be_dialled:
                self.node_dials()
            else:
                assert verdict is Verdict.PEER, "the peer is kept out"

    def node_dials(self) -> None:
        if self.is_peer_up and self.network.can_be_dialled:
            self.sighting = recognition.after_dial(self.sighting, self.configured, self.ask(None))

    def copy_dials(self) -> None:
        assert self.arrive(self.network.copy, next(self.runs)) is not Verdict.PEER, "a copy is in"

    def peer_stops(self) -> None:
        self.is_peer_up = False

    def peer_reboots(self) -> None:
        self.is_peer_up = True
        self.peer_run = next(self.runs)

    def peer_is_readdressed(self) -> None:
        """Move the peer to a new address, configure that, and let it dial."""
        host = f"10.9.0.{next(self.runs)}"
        self.network = replace(self.network, configured=host, peer=Place(host, host))
        self.peer_reboots()
        self.peer_dials()


STEPS = ("peer_dials", "node_dials", "copy_dials", "peer_stops", "peer_reboots")


def check(network: Network) -> None:
    """Play each history that begins with a first contact."""
    contacts = ["peer_dials", "node_dials"] if network.can_be_dialled else ["peer_dials"]
    steps = (*STEPS, "peer_is_readdressed")
    for history in itertools.product(contacts, *[steps] * STEPS_MAX):
        world = World(network)
        try:
            for step in history:
                getattr(world, step)()
        except AssertionError as failure:
            raise AssertionError(f"{failure}: {history}") from None


@pytest.mark.parametrize("name", NETWORKS)
def test_peer_always_gets_in_and_its_copy_never_does(name: str) -> None:
    check(NETWORKS[name])


@pytest.mark.parametrize("name", [name for name in NETWORKS if NETWORKS[name].can_be_dialled])
def test_copy_that_is_first_of_all_is_kept_out_while_the_peer_runs(name: str) -> None:
    World(NETWORKS[name]).copy_dials()


def test_cluster_keeps_out_the_copy_of_a_node_that_is_down_and_was_never_seen() -> None:
    world = World(DIRECT)
    world.is_cluster = True
    world.peer_stops()
    world.copy_dials()


def test_peer_that_changes_its_address_while_it_runs_stays_the_peer() -> None:
    world = World(DIRECT)
    world.peer_dials()
    world.network = replace(DIRECT, peer=Place("10.0.0.4", "10.0.0.4"), can_be_dialled=False)
    world.peer_dials()


def test_copy_with_the_peers_memory_is_kept_out_also_after_the_peer_has_stopped() -> None:
    world = World(DIRECT)
    world.peer_dials()
    assert world.arrive(DIRECT.copy, world.peer_run) is Verdict.DOUBLE
    world.peer_stops()
    assert world.arrive(DIRECT.copy, world.peer_run) is Verdict.ELSEWHERE


def test_copy_at_the_former_address_of_a_peer_is_kept_out() -> None:
    world = World(replace(DIRECT, copy=DIRECT.peer))
    world.peer_dials()
    world.peer_is_readdressed()
    world.peer_stops()
    world.copy_dials()


#: The function that is replaced, its replacement, and a network on which that shows.
MUTANTS = {
    "trusts the source": ("is_evident", recognition._comes_from_configured_host, SAME_NAT),
    "trusts only the source": ("judge", lambda *_facts: Verdict.DOUBLE, OTHER_SOURCE),
    "admits all while the peer is down": ("_is_plausible", lambda *_facts: True, DIRECT),
    "needs an answer": ("_is_plausible", lambda *_: False, NETWORKS["other source, one way"]),
    "forgets dialers": ("after_arrival", lambda *_facts: None, NETWORKS["direct, one way"]),
    "forgets its own dials": ("after_dial", lambda seen, *_facts: seen, DIRECT),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_checker_finds_a_wrong_rule(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    function, replacement, network = MUTANTS[name]
    monkeypatch.setattr(recognition, function, replacement)
    with pytest.raises(AssertionError, match=r"a copy is in|the peer is kept out"):
        check(network)


@pytest.mark.parametrize(
    ("source", "own", "verdict"),
    [
        ("10.0.0.1", "10.0.0.1", Verdict.PEER),
        ("10.0.0.9", "10.0.0.9", Verdict.ELSEWHERE),
        (ROUTER, "10.0.0.1", Verdict.ELSEWHERE),
    ],
)
def test_only_the_machine_that_was_last_reached_gets_in_while_its_name_does_not_resolve(
    source, own, verdict
):
    configured = (f"alpha.example:{PORT}",)
    reply = Answer(Origin(1, Address("10.0.0.1", PORT)), has_dialers_host=False)
    known = Knowledge(
        configured, frozenset(), recognition.after_dial(None, configured, reply), True
    )
    restarted = Arrival(source, Origin(2, Address(own, PORT)))
    assert recognition.judge(restarted, known, NoAnswer.NOBODY) is verdict
