"""The rule that tells a node from its clone, over every short history of the two machines."""

import itertools
from dataclasses import dataclass, replace

import pytest

from repl.cluster.setup import standing
from repl.cluster.setup.standing import Facts, Home, Standing
from repl.system.machine import Hardware

STEPS = ("start", "start late", "stop", "move", "clone", "start clone", "edit clone")
STEPS_MAX = 5


@dataclass(frozen=True)
class Site:
    #: `vm`, `vm without firmware id`, `container`, or `fleeting`: a container with ever new MACs.
    platform: str
    #: `direct`, `nat`, or `wildcard`, where the files do not name the node's own address.
    addressing: str
    is_joined: bool

    def hardware(self, machine, boot):
        if self.platform == "container":
            return Hardware("host", interfaces=(machine,))
        if self.platform == "fleeting":
            return Hardware("host", interfaces=(f"{machine} {boot}",))
        return Hardware(machine if self.platform == "vm" else "", cards=(machine,))


SITES = [
    Site(*each)
    for each in itertools.product(
        ("vm", "vm without firmware id", "container", "fleeting"),
        ("direct", "nat", "wildcard"),
        (False, True),
    )
    if each[1:] != ("wildcard", True)
]


@dataclass
class Machine:
    name: str
    #: Its own IP address, and the node's address in its files.
    host: str
    address: str
    home: Home | None = None
    is_running: bool = False
    has_met_original: bool = False


class World:
    """An original that has run once, and its clone. Each step checks the rule's verdict."""

    def __init__(self, site, judge):
        self.site = site
        self.judge = judge
        self.boots = itertools.count()
        address = {"direct": "first", "nat": "public", "wildcard": ""}[site.addressing]
        self.original = Machine("original", "first", address)
        self.clone = None
        self.start(is_late=False)

    def step(self, name):
        original = self.original
        if name in ("start", "start late"):
            self.start(is_late=name == "start late")
        elif name == "stop":
            original.is_running = False
        elif name == "move":
            self.move()
        elif name == "clone":
            self.clone = Machine("clone", "other", original.address, original.home)
        elif self.clone is not None and name == "start clone":
            self.start_clone()
        elif self.clone is not None and self.site.addressing == "direct":
            self.clone.address = self.clone.host

    def move(self):
        """Give the original another address, in its files too."""
        # There, an edit looks exactly like a clone's. The manual prescribes `cluster replace`.
        is_ambiguous = self.site.platform == "fleeting" and self.site.is_joined
        if self.site.addressing == "direct" and not is_ambiguous:
            self.original.host += "'"
            self.original.address = self.original.host
            self.start(is_late=False)

    def examine(self, machine, *, has_network=True, other_answers=False):
        host = machine.host if has_network else ""
        facts = Facts(
            address=machine.address,
            has_address=bool(host) and host == machine.address,
            hardware=self.site.hardware(machine.name, next(self.boots)),
            source_host=host,
            has_former_source=bool(host and machine.home and machine.home.source_host == host),
            assignment="bundle" if self.site.is_joined else "",
        )
        verdict = self.judge(machine.home, facts, other_answers=other_answers)
        if verdict is Standing.NODE:
            machine.home = standing.home_of("alpha", machine.home, facts)
        elif other_answers:
            machine.home = replace(machine.home, is_elsewhere=True)
        machine.is_running = verdict is Standing.NODE
        return verdict

    def start(self, *, is_late):
        if is_late:
            verdict = self.examine(self.original, has_network=False)
            may_wait = self.site.platform == "fleeting" and verdict is Standing.WAITING
            assert verdict is Standing.NODE or may_wait, "a late address makes a stranger"
        assert self.examine(self.original) is Standing.NODE, "the original is held back"

    def start_clone(self):
        clone = self.clone
        known = clone.home.address
        answers = bool(known) and self.original.is_running and self.original.address == known
        clone.has_met_original |= answers
        is_edited = clone.address != known
        has_evidence = (
            clone.has_met_original
            or self.site.platform.startswith("vm")
            or (self.site.addressing == "direct" and (self.site.is_joined or not is_edited))
        )
        verdict = self.examine(clone, other_answers=answers)
        assert verdict is not Standing.NODE or not has_evidence, "the clone passes for the node"
        if verdict is Standing.NODE:  # a documented limit, with nothing more to check
            self.clone = None


def check(site, judge=standing.judge, steps_max=STEPS_MAX):
    # A history without a clone at its start is the beginning of one that has it later.
    for before, after in itertools.product(
        STEPS[:4], itertools.product(STEPS, repeat=steps_max - 2)
    ):
        world = World(site, judge)
        history = (before, "clone", *after)
        try:
            for step in history:
                world.step(step)
        except AssertionError as error:
            raise AssertionError(f"{error}: {site}, {history}") from None


@pytest.mark.parametrize("site", SITES, ids=lambda site: "-".join(map(str, vars(site).values())))
def test_the_original_runs_and_its_clone_does_not(site):
    check(site)


MUTANTS = {
    "ignores the answer": lambda home, facts, other_answers: standing.judge(home, facts),
    "forgets the answer": lambda home, facts, other_answers: standing.judge(
        home and replace(home, is_elsewhere=False), facts, other_answers=other_answers
    ),
    "ignores the hardware": lambda home, facts, other_answers: standing.judge(
        home, replace(facts, hardware=Hardware()), other_answers=other_answers
    ),
    "believes an edited address": lambda home, facts, other_answers: standing.judge(
        home and replace(home, address=facts.address), facts, other_answers=other_answers
    ),
    "ignores the bundle": lambda home, facts, other_answers: standing.judge(
        home, replace(facts, assignment=""), other_answers=other_answers
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_checker_finds_a_broken_rule(name):
    def check_containers():
        for site in SITES:
            if site.platform == "container":
                check(site, MUTANTS[name])

    with pytest.raises(AssertionError):
        check_containers()


OLD = Hardware("old", cards=("old",))
NEW = Hardware("new", cards=("new",))


def test_new_hardware_at_the_address_is_the_node():
    home = Home("alpha", "a:1", is_direct=True, hardware=OLD)
    assert standing.judge(home, Facts("a:1", True, NEW)) is Standing.NODE


def test_new_hardware_behind_nat_is_the_node_if_it_keeps_its_inner_address():
    home = Home("alpha", "public:1", source_host="inner", hardware=OLD)
    facts = Facts("public:1", False, NEW, has_former_source=True)
    assert standing.judge(home, facts) is Standing.NODE


def test_new_hardware_behind_nat_is_the_node_once_it_is_dialled():
    home = Home("alpha", "public:1", source_host="inner", hardware=OLD)
    facts = Facts("public:1", False, NEW)
    assert standing.judge(home, facts) is Standing.STRANGER
    assert standing.judge(home, facts, is_dialled=True) is Standing.NODE


def test_a_new_bundle_gives_the_name_to_another_machine():
    home = Home("alpha", "a:1", is_direct=True, hardware=OLD, assignment="first")
    assert standing.judge(home, Facts("b:1", True, NEW, assignment="second")) is Standing.NODE


def test_a_container_on_another_host_with_another_address_is_the_node():
    home = Home("alpha", "a:1", is_direct=True, hardware=Hardware("one", interfaces=("x",)))
    facts = Facts("b:1", True, Hardware("two", interfaces=("y",)))
    assert standing.judge(home, facts) is Standing.NODE


def test_a_machine_that_changes_its_own_address_is_not_superseded_by_its_old_entry():
    listed = Home("alpha", "a:1", is_listed=True)
    assert standing.is_superseded(listed, "b:1")
    moved = standing.home_of("alpha", listed, Facts("b:1", True, OLD))
    assert not standing.is_superseded(moved, "a:1")
