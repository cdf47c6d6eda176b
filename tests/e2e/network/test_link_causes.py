"""Each way to keep two real nodes apart, and the cause that status names on each of them."""

import contextlib
import shutil
import socket
import subprocess
import threading

import pytest

from repl.link import preamble
from repl.messages.wording.link import KINDS
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.e2e.machines import ADDRESSES, two_machines
from tests.support.certificates import issue, make_certificates
from tests.support.daemon import PORTS, Place, VolumeSpec, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair
from tests.support.probes import no_network_faults
from tests.support.released import released_tree
from tests.support.wire import Way

QUICK = {"peer_timeout_s": 2.0, "connect_timeout_s": 1.0}


def problem_of(node, code):
    """Wait until status has `code`, and explains it in the volume's `why` and `next`."""

    def is_named(volume):
        problem = volume["peers"][0].get("link_problem")
        return not volume["problem"] and problem and problem["code"] == code

    volume = node.wait_volume(is_named, f"names {code}", volume=node.volumes[0].name)
    (peer,) = volume["peers"]
    problem = peer["link_problem"]
    assert problem["why"] and problem["next"]
    if not peer["in_sync"]:
        assert problem["why"].rstrip(".").lower() in volume["why"].lower()
        assert problem["next"] in volume["next"]
    return problem


def with_tls(pair):
    folder = make_certificates(pair.folder / "tls", "alpha", "beta")
    pair.alpha.tls_folder = pair.beta.tls_folder = folder
    return folder


def no_ports(pair, _node):
    for node in pair.nodes:
        node.peer = (node.peer[0], PORTS.take())


def other_name(_pair, node):
    node.name = "aleph" if node.name == "alpha" else "gamma"


def other_volume(_pair, node):
    node.volumes = (VolumeSpec("r9"),)


def other_volume_and_cannot_be_dialled(pair, node):
    other_volume(pair, node)
    pair.other(node).peer = (node.name, PORTS.take())


def other_size(_pair, node):
    node.volumes = (VolumeSpec("r0", 8 << 20),)


def other_protocol(pair, node):
    node.root = shutil.copytree(released_tree(), pair.folder / "older")
    command = "sed -i 's/^PROTOCOL_VERSION = .*/PROTOCOL_VERSION = 1/' $(find repl -name '*.py')"
    subprocess.run(command, shell=True, cwd=node.root, check=True)


def no_tls(pair, node):
    with_tls(pair)
    node.tls_folder = None


def other_authority(pair, node):
    """Its certificate is of another CA, and it trusts both."""
    trusted = (with_tls(pair) / "ca.crt").read_bytes()
    node.tls_folder = make_certificates(pair.folder / "other", node.name)
    with (node.tls_folder / "ca.crt").open("ab") as file:
        file.write(trusted)


def expired(pair, node):
    issue(with_tls(pair), node.name, days=1, begun_days_ago=3)


def not_yet_valid(pair, node):
    issue(with_tls(pair), node.name, days=9, begun_days_ago=-3)


def certificate_of_another(pair, node):
    issue(with_tls(pair), node.name, days=99, name="gamma")


def not_the_pinned(pair, node):
    with_tls(pair)
    other, table = pair.other(node), f"[peers.{node.name}]"
    text = other.config_text().replace(table, f'{table}\nfingerprint = "{"0" * 64}"')
    other.config_text = lambda: text


ALPHA, BETA, BOTH = ("alpha",), ("beta",), ("alpha", "beta")
#: What is wrong with one node, on which nodes it is tried, the code on that node, and the code on
#: the other. 0.1.0 has none. A failure of the TLS handshake and one of the check of the identity
#: after it are each tried on both nodes; their other reasons take the same ways.
MISTAKES = [
    (no_ports, ALPHA, "PORT_CLOSED", "PORT_CLOSED"),
    (other_name, BETA, "WRONG_NODE", "WRONG_NODE"),
    (other_volume, ALPHA, "UNKNOWN_VOLUME", "UNKNOWN_VOLUME"),
    (other_volume_and_cannot_be_dialled, BOTH, "UNKNOWN_VOLUME", "UNKNOWN_VOLUME"),
    (other_protocol, BOTH, "", "VERSION"),
    (no_tls, BOTH, "TLS_ONE_SIDED", "TLS_ONE_SIDED"),
    (other_authority, BETA, "TLS_REJECTED", "TLS_UNTRUSTED"),
    (expired, ALPHA, "TLS_REJECTED", "TLS_EXPIRED"),
    (not_yet_valid, BETA, "TLS_REJECTED", "TLS_EXPIRED"),
    (certificate_of_another, BETA, "TLS_REJECTED", "TLS_NAME"),
    (not_the_pinned, ALPHA, "TLS_REJECTED", "TLS_PIN"),
]
IN_QUICK_RUN = {(other_volume_and_cannot_be_dialled, "beta"), (not_the_pinned, "alpha")}


def assert_mistake_is_named(pair, mistake, node, here, there):
    mistake(pair, node)
    for each in pair.nodes:
        each.write_config()
    pair.start()
    for each, code in ((node, here), (pair.other(node), there)):
        if code:
            advice = problem_of(each, f"LINK_{code}")["next"]
            # Only a peer that may simply be down has another step before the check of the link.
            check = str(KINDS[f"LINK_{code}"].check).partition("{")[0]
            assert advice.startswith(check) == (code != "PORT_CLOSED")


def wait_refused(node):
    node.wait_volume(lambda v: v["peers"][0]["connection_state"] == "refused", "is refused")


@pytest.mark.parametrize(
    ("mistake", "on", "here", "there"),
    [
        pytest.param(
            mistake,
            on,
            *codes,
            id=f"{mistake.__name__}-{on}",
            marks=() if (mistake, on) in IN_QUICK_RUN else pytest.mark.slow,
        )
        for mistake, nodes, *codes in MISTAKES
        for on in nodes
    ],
)
def test_both_nodes_name_a_mistake_in_the_setup(pair, mistake, on, here, there):
    assert_mistake_is_named(pair, mistake, getattr(pair, on), here, there)


@pytest.mark.covers("drbd/connect-differing-sizes", "field/different-sizes")
def test_peers_of_different_size_refuse_each_other(pair):
    assert_mistake_is_named(pair, other_size, pair.beta, "REFUSED", "REFUSED")
    for node in pair.nodes:
        wait_refused(node)
        assert node.peer_of()["last_handshake"]["rule"] == "size"


@pytest.mark.slow
def test_node_that_the_other_does_not_know_is_refused(pair):
    assert_mistake_is_named(pair, other_name, pair.alpha, "WRONG_NODE", "WRONG_NODE")
    wait_refused(pair.alpha)
    pair.beta.wait_logged("aleph")
    assert pair.beta.peer_of()["connection_state"] != "connected"


@pytest.mark.slow
@pytest.mark.parametrize("on", ["alpha", "beta"])
def test_peer_names_an_operators_order_until_it_is_undone(pair, on):
    node = getattr(pair, on)
    pair.start_in_sync()
    for order, undo, code in (
        ("disconnect r0", "connect r0", "LINK_DISABLED"),
        ("volume stop r0", "volume start r0", "LINK_PEER_STOPPED"),
    ):
        node.ctl_ok(*order.split())
        assert f"on {on}: " in problem_of(pair.other(node), code)["next"], order
        node.ctl_ok(*undo.split())
        pair.wait_in_sync()
        assert [each.peer_of()["link_problem"] for each in pair.nodes] == [None, None], undo


@contextlib.contextmanager
def server(port, reply):
    """Answer each connection with `reply()`; with None, hold it and say nothing."""
    held = []

    def answer(sock):
        with contextlib.suppress(OSError):
            sock.recv(preamble.PREAMBLE_BYTES)
            if (data := reply()) is not None:
                sock.sendall(data)
                sock.shutdown(socket.SHUT_WR)

    def serve():
        with contextlib.suppress(OSError):
            while True:
                held.append(sock := listener.accept()[0])
                answer(sock)

    with socket.create_server(("127.0.0.1", port)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
            for sock in held:
                sock.close()


@pytest.mark.slow
@pytest.mark.parametrize(("on", "has_tls"), [("alpha", False), ("beta", False), ("alpha", True)])
def test_node_names_what_answers_in_place_of_its_peer(on, has_tls):
    # Each tells more than the one before, so that no earlier cause can hide it.
    replies = {
        "LINK_CLOSED": b"",
        "LINK_SILENT": None,
        "LINK_NOT_A_PEER": b"HTTP/1.1 400 Bad Request\r\n" * 4,
        "LINK_WRONG_NODE": preamble.encode_refusal("wrong-node", "This is gamma."),
    }
    with Pair.make(timeouts=QUICK | {"reconnect_backoff_max_s": 0.5}) as pair:
        node = getattr(pair, on)
        if has_tls:
            with_tls(pair)
            node.write_config()
        code = next(iter(replies))
        with server(node.peer[1], lambda: replies[code]):
            node.start()
            for code in replies:
                problem_of(node, code)


@pytest.mark.slow
def test_preamble_of_another_release_is_named(pair):
    pair.beta.start()
    hello = bytearray(preamble.encode(preamble.Preamble("r0", "alpha", "beta")))
    hello[9] = 2
    with socket.create_connection(("127.0.0.1", pair.beta.peer_port)) as sock:
        sock.sendall(hello)
        problem_of(pair.beta, "LINK_VERSION")


@pytest.mark.slow
def test_worker_without_usable_tls_files_says_so_and_recovers(pair):
    folder = with_tls(pair)
    for node in pair.nodes:
        node.write_config()
    pair.start_in_sync()
    shutil.move(folder / "beta.key", folder / "away")
    pair.beta.signal_worker(9)
    assert "beta.key" in problem_of(pair.beta, "LINK_TLS_FILES")["why"]
    shutil.move(folder / "away", folder / "beta.key")
    pair.wait_in_sync()


@pytest.mark.slow
@pytest.mark.parametrize("code", ["LINK_DROPS", "LINK_CORRUPT"])
def test_link_that_keeps_failing_is_named_while_it_is_up(code):
    with Pair.make(counted=True) as pair:
        pair.start_in_sync()
        for _ in range(3):
            before = pair.wire.connections
            if code == "LINK_DROPS":
                pair.wire.cut()
            else:
                pair.wire.flip_after(Way.FROM_DIALER, 10, 0)
            wait_for(lambda before=before: pair.wire.connections > before, what="a new connection")
            pair.wait_in_sync()
        problem_of(pair.beta, code)


@pytest.mark.slow
@pytest.mark.parametrize("code", ["LINK_PEER_SLOW", "LINK_PEER_DISK"])
def test_primary_points_to_its_peers_disk(ledger, code):
    with Pair.make(timeouts=QUICK) as pair:
        disk = pair.mounts.enter_context(FailingDisk.make(pair.beta.folder / "disk"))
        pair.beta.disk_folder = disk.mount
        pair.beta.write_config()
        pair.start_in_sync(primary=pair.alpha)
        with LedgerClient(ledger, pair.alpha.uri(), region=range(64), flush_every=10) as client:
            client.wait_acknowledged(50)
            if code == "LINK_PEER_SLOW":
                disk.hold("write")
            else:
                disk.fail("write")
            try:
                pair.alpha.wait_volume(lambda v: not v["peers"][0]["member"], "continues alone")
                problem_of(pair.alpha, code)
            finally:
                disk.release()


@pytest.fixture
def networked():
    if no_network_faults():
        pytest.skip("this machine cannot drop packets in a namespace")
    with two_machines() as machines:
        places = {name: Place(ADDRESSES[name], machine.pid) for name, machine in machines.items()}
        with Pair.make(timeouts=QUICK, places=places) as pair:
            yield pair, machines


def in_network(machine, script):
    subprocess.run(["nsenter", "-t", str(machine.pid), "-n", "sh", "-ec", script], check=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("address", "code"),
    [("10.9.9.9", "LINK_NO_ROUTE"), ("beta.invalid", "LINK_ADDRESS"), ("", "LINK_TIMEOUT")],
)
def test_node_names_why_its_peers_machine_is_out_of_reach(networked, address, code):
    pair, machines = networked
    machines["beta"].drop_what_arrives()
    pair.alpha.peer_address = address or ADDRESSES["beta"]
    pair.alpha.write_config()
    pair.alpha.start()
    assert pair.alpha.peer_address in problem_of(pair.alpha, code)["why"]


@pytest.mark.slow
@pytest.mark.covers("field/wrong-mtu")
def test_path_that_drops_large_packets_is_named_and_loses_no_write(networked, ledger):
    pair, machines = networked
    for machine in machines.values():
        in_network(machine, "ip link set eth0 mtu 9000")
    pair.start_in_sync(primary=pair.alpha)
    with LedgerClient(ledger, pair.alpha.uri(), flush_every=30, region=range(512)) as client:
        client.wait_acknowledged(100)
        in_network(
            machines["beta"],
            "nft add table ip faults\n"
            "nft 'add chain ip faults in { type filter hook input priority 0 ; }'\n"
            "nft add rule ip faults in iifname eth0 meta length gt 1500 drop",
        )
        for node in pair.nodes:
            assert "ping -M do -s 8972 10.0.0." in problem_of(node, "LINK_STALLS")["next"]
        client.wait_acknowledged(100)
        machines["beta"].take_what_arrives()
    assert_no_error_reached(client)
    assert_promises_kept(pair, pair.alpha, ledger)
