"""Each command of the catalogue, with a power loss of each party after each of its steps.

The operator repeats the command on the same machine until it succeeds. The simulator strikes the
steps within a worker, such as those of a swap.
"""

import contextlib
import itertools
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import stepping
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import DEADLINE_S, ctl, judge_cluster, listed, wait_healthy, wait_listed
from tests.support.probes import no_network_namespaces

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(no_network_namespaces()), reason="this machine allows no namespaces"),
]


class Order:
    """One kind of command. `prepare` returns its words, and its parties but the one asked."""

    #: Whether the node that is asked passes the order on, and so takes no step.
    is_forwarded = False

    def __init__(self, lab):
        self.lab, self.ledgers = lab, {}
        #: It runs no voter, and never gets a replica.
        self.asked = lab.node("delta")
        #: The nodes that the client tries.
        self.entries = lab.nodes

    def add(self, name, *words):
        self.ledgers[name] = Ledger(1024, seed=len(self.ledgers), block_bytes=4096)
        if words:
            ctl(self.asked, "create", name, "4MiB", *words)

    def pair_of(self, name="db"):
        """Return the names of a volume's primary and secondary. A volume is made if none is."""
        if name not in self.ledgers:
            self.add(name, "--nodes=alpha,beta", "export=any")  # its client outlasts a switch
        volume = wait_healthy(self.asked, name)
        return sorted(volume["nodes"], key=lambda node: node != volume["primary"])

    def check(self, volumes):
        """Assert the command's effect, and take it back as far as the next run needs that."""

    def delete(self, name):
        ctl(self.asked, "delete", name, "--confirm", name)
        del self.ledgers[name]

    def writing(self):
        uris = [node.uri("db") for node in self.entries]
        return RestingClient(self.ledgers["db"], uris, depth=2, flush_every=8, reconnect=True)


class Create(Order):
    writing = contextlib.nullcontext

    def prepare(self, _run):
        self.add("new")
        return ("create", "new", "4MiB", "--nodes=alpha,beta"), ("alpha", "beta")

    def check(self, _volumes):
        self.delete("new")


class Copy(Create):
    def prepare(self, _run):
        if "db" not in self.ledgers:
            self.pair_of()
            with Order.writing(self) as client:
                client.wait_acknowledged(200)
            ctl(self.asked, "snapshot", "create", "db", "then")
        self.ledgers["new"] = self.ledgers["db"]
        return ("create", "new", "--from=db@then", "--nodes=alpha,gamma"), ("alpha",)


class Set(Order):
    def prepare(self, run):
        self.wanted = {"export": "any", "snapshots": {"daily": run}}
        return ("set", "db", f"snapshots.daily={run}"), self.pair_of()

    def check(self, volumes):
        assert volumes["db"]["settings"] == self.wanted


class Move(Order):
    def prepare(self, _run):
        staying, leaving = self.pair_of()
        (to,) = {"alpha", "beta", "gamma"} - {staying, leaving}
        self.wanted, self.entries = {staying, to}, [self.lab.node(staying)]
        return ("move", "db", f"--from={leaving}", f"--to={to}"), (staying, leaving, to)

    def check(self, volumes):
        assert {*volumes["db"]["nodes"]} == self.wanted


class Drain(Order):
    def prepare(self, _run):
        self.drained, _ = self.pair_of()
        return ("node", "drain", self.drained), (self.drained,)

    def check(self, _volumes):
        wait_for(lambda: listed(self.asked, "db")["primary"] not in (None, self.drained))
        ctl(self.asked, "node", "resume", self.drained)


class Delete(Order):
    writing, is_forwarded = contextlib.nullcontext, True

    def prepare(self, _run):
        parties = self.pair_of()
        del self.ledgers["db"]
        return ("delete", "db", "--confirm=db"), parties


class Undelete(Order):
    writing = contextlib.nullcontext

    def prepare(self, _run):
        parties = self.pair_of()
        with Order.writing(self) as client:
            client.wait_acknowledged(50)
        ctl(self.asked, "delete", "db", "--confirm=db")
        return ("undelete", "db", f"--from={parties[0]}"), parties


class Rename(Order):
    writing = contextlib.nullcontext
    is_forwarded = True

    def prepare(self, run):
        if not self.ledgers:
            self.pair_of()
            with Order.writing(self) as client:
                client.wait_acknowledged(50)
            ctl(self.asked, "snapshot", "create", "db", "then")
        (name,) = self.ledgers
        parties = self.pair_of(name)
        self.ledgers = {f"db{run}": self.ledgers[name]}
        return ("rename", name, f"db{run}"), parties

    def check(self, volumes):
        ((name, volume),) = volumes.items()
        (snapshot,) = ctl(self.asked, "snapshot", "list", name)["snapshots"]
        assert sorted(snapshot["nodes"]) == sorted(volume["nodes"])


class Import(Order):
    def prepare(self, _run):
        for node, peer in (("alpha", "beta"), ("beta", "alpha")):
            ctl(self.lab.node(node), "volume", "create", "db", "--size=4MiB", f"--peer={peer}")
        self.add("db")
        wait_listed(self.asked, "db", lambda volume: volume["level"] == "ok")
        return ("import", "db"), self.pair_of()[:1]

    def check(self, volumes):
        assert volumes["db"]["id"]
        for node in self.lab.nodes:
            files = node.config_path.parent.rglob("*.toml")
            assert not any("[volumes.db]" in path.read_text() for path in files)
        self.delete("db")


def run_with_crash(order, words, victim, steps):
    """Return the step after which the victim has lost its power; "" if it has not come so far."""
    lab, asked = order.lab, order.asked

    def attempt():
        with contextlib.suppress(subprocess.SubprocessError):
            return asked.ctl(*words, "--timeout=20")

    def succeeds():
        done = attempt()
        assert done is not None and not done.returncode, done
        return True

    stepping.arm(victim.folder, steps)
    with order.writing(), ThreadPoolExecutor(1) as pool:
        first = pool.submit(attempt)
        wait_for(lambda: first.done() or stepping.halted_at(victim.folder), deadline_s=DEADLINE_S)
        stepping.disarm(victim.folder)
        if step := stepping.halted_at(victim.folder):
            lab.power_off(victim)
            lab.boot(victim)
        if (done := first.result()) is None or done.returncode:
            wait_for(succeeds, what=f"{words} after {step}", deadline_s=DEADLINE_S)
    return step


@pytest.mark.parametrize("kind", [Create, Copy, Set, Move, Drain, Delete, Undelete, Rename, Import])
def test_a_command_takes_effect_whoever_loses_power_at_whichever_step(kind):
    with ClusterLab.make(can_step=True) as lab:
        order, runs, struck = kind(lab), itertools.count(1), []
        party, steps, party_count = 0, 1, 1
        while party < party_count:
            words, parties = order.prepare(next(runs))
            victim, party_count = lab.node(("delta", *parties)[party]), 1 + len(parties)
            step = run_with_crash(order, words, victim, steps)
            print(f"{words}: party {party}, {victim.name}, step {steps}: {step or 'none'}")
            order.check(judge_cluster(lab.nodes, order.ledgers))
            struck += [party] if step else []
            # The node that was asked only writes the entry.
            party, steps = (party, steps + 1) if step and party else (party + 1, 1)
        assert {*struck} == {*range(int(order.is_forwarded), party_count)}
