"""A copy of a node never becomes the peer, and the real node still gets in by every way."""

import contextlib
import shutil
from pathlib import Path

import pytest

from tests.e2e.cluster.test_moves import begin_move
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.e2e.machines import ADDRESSES, two_machines
from tests.support.certificates import make_certificates
from tests.support.clones import ELSEWHERE, clone_of, has_shaken_hands
from tests.support.daemon import PORTS, Place, VolumeSpec, wait_for
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair
from tests.support.placed import PLACEMENT, Trio, wait_move
from tests.support.probes import no_network_faults
from tests.support.released import RELEASE_0_4, released_tree

slow = pytest.mark.slow
FORWARDING = (VolumeSpec(options=('export = "any"',)),)
QUICK = {"reconnect_backoff_max_s": 0.2}
#: No test can wait for this timeout, so only a new connection ends a silent one.
ENDLESS = {"peer_timeout_s": 600}


def use_tls(pair):
    folder = make_certificates(pair.folder / "tls", "alpha", "beta")
    for node in pair.nodes:
        node.tls_folder = folder
        node.write_config()


def wait_named(node, name, host):
    named = [{"node": name, "address": host}]
    return node.wait_volume(lambda v: v.get("strangers") == named, "names the stranger")


def wait_refused(clone):
    wait_for(lambda: clone.link_code() == "LINK_STRANGER", what="the clone learns what it is")


@pytest.mark.parametrize("name", ["alpha", pytest.param("beta", marks=slow)])
def test_clone_does_not_disturb_a_healthy_pair_and_is_named(ledger, name):
    with Pair.make(FORWARDING, QUICK) as pair:
        use_tls(pair)
        real = getattr(pair, name)
        other = pair.other(real)
        pair.start_in_sync(primary=real)
        handshakes = other.events("PEER_CONNECTED")
        with (
            clone_of(real, pair.folder / "clone") as clone,
            LedgerClient(ledger, other.uri(), flush_every=50) as client,
        ):
            clone.start()
            wait_for(
                lambda: other.events("STRANGER") or has_shaken_hands(clone), what="the clone dials"
            )
            client.wait_acknowledged(200)
            assert other.events("PEER_CONNECTED") == handshakes
            volume = wait_named(other, name, ELSEWHERE.address)
            assert [each["cause"] for each in volume["findings"]] == ["stranger"]
            wait_refused(clone)
        assert_no_error_reached(client)
        assert_promises_kept(pair, real, ledger)


@slow
@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_clone_that_is_first_while_the_node_is_down_is_kept_out(name):
    with Pair.make(timeouts=QUICK) as pair:
        real = getattr(pair, name)
        other = pair.other(real)
        pair.start_in_sync()
        for node in (real, other):
            node.stop()
        with clone_of(real, pair.folder / "clone") as clone:
            clone.start()
            other.start()
            wait_named(other, name, ELSEWHERE.address)
            real.start()
            pair.wait_in_sync()
            assert not has_shaken_hands(clone)


@slow
@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_clone_of_release_0_4_with_the_nodes_own_source_displaces_no_link(ledger, name):
    with Pair.make(FORWARDING, QUICK | {"connect_timeout_s": 1}) as pair:
        real = getattr(pair, name)
        other = pair.other(real)
        real.root = released_tree(RELEASE_0_4)
        pair.start_in_sync(primary=real)
        with (
            clone_of(real, pair.folder / "clone") as clone,
            LedgerClient(ledger, other.uri(), flush_every=50) as client,
        ):
            client.wait_acknowledged(10)
            connections = established_connections(other)
            clone.start()
            wait_named(other, name, "127.0.0.1")
            assert connections <= established_connections(other)
            assert not has_shaken_hands(clone)
        assert_no_error_reached(client)


@slow
def test_clone_of_the_newcomer_does_not_disturb_a_move(ledger):
    with Trio.make(VolumeSpec()) as trio:
        alpha, gamma = trio.alpha, trio.gamma
        trio.pair(alpha, trio.beta).start_in_sync(primary=alpha)
        with LedgerClient(ledger, alpha.uri()) as client:
            client.wait_acknowledged(200)
        alpha.ctl_ok("resync", "r0", "pause")
        begin_move(alpha, trio.beta, gamma)
        gamma.wait_answering()
        wait_for(lambda: gamma.events("PEER_CONNECTED"), what="the newcomer is connected")
        with clone_of(gamma, trio.folder / "clone") as clone:
            clone.others = gamma.others
            clone.write_config()
            shutil.copy(gamma.folder / PLACEMENT, clone.folder)
            clone.start()
            wait_named(alpha, "gamma", ELSEWHERE.address)
            assert len(gamma.events("PEER_CONNECTED")) == 1
            alpha.ctl_ok("resync", "r0", "resume")
            wait_move(alpha, "done")
            assert not has_shaken_hands(clone)


def established_connections(node):
    """Return the TCP connections that the node's worker has."""
    folder = Path(f"/proc/{node.worker_pid()}")
    links = set()
    for descriptor in (folder / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            links.add(str(descriptor.readlink()))
    rows = [line.split() for line in (folder / "net/tcp").read_text().splitlines()[1:]]
    return {(row[1], row[2]) for row in rows if f"socket:[{row[9]}]" in links}


@contextlib.contextmanager
def site(timeouts, volumes=FORWARDING):
    """Yield a stopped pair on two machines, and a function that runs a script on a node's."""
    if no_network_faults():
        pytest.skip("this machine allows no namespaces with nftables")
    with two_machines() as machines:
        places = {name: Place(ADDRESSES[name], each.pid) for name, each in machines.items()}
        with Pair.make(volumes, timeouts, places=places) as pair:

            def run(node, script):
                output = pair.folder / "said.txt"
                assert machines[node.name].run(script, output).returncode == 0, output.read_text()

            yield pair, run


@slow
@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_node_reconnects_after_a_power_cut_although_the_old_connections_stay_silent(ledger, name):
    with site(ENDLESS) as (pair, run):
        node = getattr(pair, name)
        other = pair.other(node)
        pair.start_in_sync(primary=other)
        wait_for(lambda: len(established_connections(node)) == 2, what="both links are up")
        ports = [
            [int(end.partition(":")[2], 16) for end in ends]
            for ends in established_connections(node)
        ]
        rules = "".join(
            f"nft add rule ip cut out tcp sport {own} tcp dport {remote} drop\n"
            for own, remote in ports
        )
        chain = "nft add chain ip cut out '{ type filter hook output priority 0 ; }'"
        run(node, f"nft add table ip cut\n{chain}\n{rules}")
        node.kill()
        node.start()
        pair.wait_in_sync()
        with LedgerClient(ledger, node.uri()) as client:
            client.wait_acknowledged(20)
        assert not other.events("STRANGER")


@slow
@pytest.mark.parametrize(
    ("name", "is_older", "can_be_dialled"),
    [("alpha", False, True), ("beta", False, False), ("alpha", True, True), ("alpha", True, False)],
)
def test_node_whose_source_address_is_translated_is_no_stranger(name, is_older, can_be_dialled):
    with site(QUICK, (VolumeSpec(),)) as (pair, run):
        node = getattr(pair, name)
        other = pair.other(node)
        if is_older:
            node.root = released_tree(RELEASE_0_4)
        script = f"""
            ip address add 10.0.0.50/24 dev eth0
            nft add table ip nat
            nft add chain ip nat out '{{ type nat hook postrouting priority 100 ; }}'
            nft add rule ip nat out tcp dport {other.peer_port} snat to 10.0.0.50
            nft add chain ip nat in '{{ type filter hook input priority 0 ; }}'
        """
        if not can_be_dialled:
            script += f"nft add rule ip nat in tcp dport {node.peer_port} drop"
        run(node, script)
        pair.start_in_sync()
        for each in (node, other):
            each.stop()
            pair.other(each).wait_alone()
            each.start()
            pair.wait_in_sync()
        assert not other.events("STRANGER")


@slow
def test_node_that_restarts_at_a_new_address_gets_in_once_that_is_configured():
    with Pair.make(timeouts=QUICK) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync()
        alpha.stop()
        alpha.peer_port = PORTS.take()
        alpha.write_config()
        alpha.start()
        wait_refused(alpha)
        wait_named(beta, "alpha", "127.0.0.1")
        beta.peer = ("alpha", alpha.peer_port)
        beta.write_config()
        beta.ctl_ok("config", "reload")
        pair.wait_in_sync()
        assert beta.volume()["strangers"] == []
