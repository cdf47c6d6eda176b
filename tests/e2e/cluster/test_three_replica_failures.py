"""The failures that a volume with three replicas survives, on machines that `cluster init` set up.

The tests share five machines with five voters, and one volume on the first three. Each test begins
and ends with three replicas in sync, whichever roles they have. See the table of failures in
docs/internals/three-replicas.md.
"""

import contextlib
import signal

import pytest

from tests.e2e.failover_checks import assert_frozen, assert_stays_secondary
from tests.e2e.judging import assert_no_error_reached
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for
from tests.support.lab import BLOCK_BYTES, Writers
from tests.support.lab_cluster import ClusterLab
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient, judge_over_nbd
from tests.support.listing import DEADLINE_S, ctl, error_of
from tests.support.patience import PATIENCE
from tests.support.probes import no_network_faults
from tests.support.three_replicas import (
    Roles,
    backings_of,
    create_three,
    judge_three,
    wait_serving,
    wait_three,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(no_network_faults()), reason="needs namespaces with nftables"),
]

VOLUME = "r0"
LEASE_S = max(2.0, PATIENCE)
SIZE_BYTES = 32 * MIB
#: The client of each replica's node writes to so many blocks of its own. All others stay as filled.
SHARE_BLOCKS = 128
#: All blocks that the clients write, twice over for the digests and the frames around them.
CHANGES_BYTES_MAX = 2 * 3 * SHARE_BLOCKS * BLOCK_BYTES

on_each_role = pytest.mark.parametrize("role", Roles._fields)


class Scene:
    """The machines, and the ledger of their volume."""

    def __init__(self, lab):
        self.lab = lab
        self.nodes = lab.nodes
        self.ledger = Ledger(SIZE_BYTES // BLOCK_BYTES, seed=3)
        self.roles = create_three(
            self.nodes, VOLUME, "--nodes=alpha,beta,gamma", size=str(SIZE_BYTES)
        )
        self.backings = backings_of(self.nodes, VOLUME)
        self._fill()

    def _fill(self):
        """Write every block, so that a full copy would send the whole size."""
        handle = libnbd.load().NBD()
        handle.connect_uri(self.roles.primary.uri())
        run_blocks = MIB // BLOCK_BYTES
        for first in range(0, self.ledger.block_count, run_blocks):
            version = self.ledger.begin(first, run_blocks)
            handle.pwrite(self.ledger.payload(version), first * BLOCK_BYTES)
            self.ledger.acknowledge(version)
        handle.flush()
        handle.shutdown()
        for node in self.roles:
            node.wait_volume(lambda volume: not volume["intent_bytes"], "has no intents")

    def end_faults(self):
        """Mend the network, and start every machine, voter and daemon that does not run."""
        self.lab.mend()
        self.lab.boot(*(node for node in self.nodes if not node.machine.is_on))
        for node in self.nodes:
            if node.name not in self.lab.voters:
                self.lab.start_voter(node)
            if node.process is None:
                node.start()

    def stop_etcd(self):
        for node in self.nodes:
            self.lab.kill_voter(node)

    @contextlib.contextmanager
    def writing(self):
        """Keep a client writing on each replica's node, until that machine loses power.

        Each has its own blocks, so that no client overwrites the evidence of a lost write.
        """
        with contextlib.ExitStack() as stack:
            clients = {}
            for index, node in enumerate(self.roles):
                client = RestingClient(
                    self.ledger,
                    node.uri(),
                    seed=self.ledger.last_version + index,
                    region=range(index * SHARE_BLOCKS, (index + 1) * SHARE_BLOCKS),
                    depth=4,
                    zero_every=17,
                    flush_every=50,
                    reconnect=True,
                )
                clients[node.name] = stack.enter_context(client)
            writers = Writers(clients)
            writers.wait_served_by(wait_serving(self.nodes, VOLUME))
            yield writers
        for client in clients.values():
            assert_no_error_reached(client)

    def judge_survivors(self, primary, *others):
        """Assert that these nodes have every acknowledged write, before any other node returns."""
        judge_over_nbd(self.ledger, primary.uri())
        for node in (primary, *others):
            self.ledger.judge_file(self.backings[node.name])

    def begin(self):
        """Bring back what a failed test has left broken, and note the roles."""
        self.end_faults()
        self.roles = wait_three(self.nodes, VOLUME)

    def judge(self):
        """End the faults, judge all three replicas, and return their roles."""
        self.end_faults()
        return judge_three(self.nodes, VOLUME, self.ledger)


@pytest.fixture(scope="module")
def shared_scene():
    with ClusterLab.make(lease_s=LEASE_S, node_count=5, voter_count=5) as lab:
        yield Scene(lab)


@pytest.fixture
def scene(shared_scene):
    shared_scene.begin()
    yield shared_scene
    shared_scene.lab.print_logs()  # pytest shows them if the test has failed


def wait_pair(primary, secondary):
    """Wait until these two nodes are the only replicas in sync, and a failover would work."""
    members = [primary.name, secondary.name]

    def is_pair():
        replicas = primary.volume()["replicas"]
        assert sorted(replicas["in_sync"]) == sorted(members), replicas
        for node in (primary, secondary):
            volume = node.volume()
            assert volume["replicas"]["members"] == members, volume["replicas"]
            assert not volume["replicas"]["follower"], volume["replicas"]
            assert not volume["failover"]["blockers"], volume["failover"]["blockers"]
        return True

    wait_for(is_pair, DEADLINE_S, f"{' and '.join(members)} are a pair")


def others_of(node):
    """Return what a node's status says of the other two replicas."""
    volume = node.volume()
    return (*volume["peers"], volume["replicas"]["third"])


def seen_by(node, other):
    return next(each for each in others_of(node) if each["name"] == other.name)


def total_sent_bytes(node):
    return sum(each["resync_sent_bytes_total"] for each in others_of(node))


def sent_bytes(source, target):
    """Return what one node has sent to another in resyncs, since its worker started."""
    return seen_by(source, target)["resync_sent_bytes_total"]


@contextlib.contextmanager
def sending_only_changes(source, target):
    """Around a resync: it sends no more than the clients write, and examines no other block."""
    before = sent_bytes(source, target)
    yield
    assert sent_bytes(source, target) - before <= CHANGES_BYTES_MAX
    handshake = seen_by(source, target)["last_handshake"]
    assert handshake["action"] != "full-source", handshake


def test_every_link_uses_tls(scene):
    primary, *receivers = scene.roles
    assert all(seen_by(primary, node)["encrypted"] for node in receivers)


def test_the_pair_continues_without_etcd_when_the_follower_dies(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.stop_etcd()
        scene.lab.power_off(follower)
        primary.wait_volume(lambda v: not v["replicas"]["follower"], "has dropped the follower")
        writers.wait_served_by(primary)
    scene.judge_survivors(primary, secondary)
    assert scene.judge() == scene.roles


def test_the_follower_replaces_a_dead_secondary_without_a_copy(scene):
    primary, secondary, follower = scene.roles
    sent_before = sent_bytes(primary, follower)
    with scene.writing() as writers:
        scene.lab.power_off(secondary)
        wait_pair(primary, follower)
        writers.wait_served_by(primary)
    assert sent_bytes(primary, follower) == sent_before
    scene.judge_survivors(primary, follower)
    assert scene.judge() == (primary, follower, secondary)


def test_the_survivors_of_a_dead_primary_compare_only_the_last_writes(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers, sending_only_changes(secondary, follower):
        scene.lab.power_off(primary)
        writers.wait_served_by(secondary)
        wait_pair(secondary, follower)
    scene.judge_survivors(secondary, follower)
    assert scene.judge() == (secondary, follower, primary)


@on_each_role
def test_a_node_that_returns_gets_only_the_changes_and_becomes_the_follower(scene, role):
    victim = getattr(scene.roles, role)
    primary, secondary = (node for node in scene.roles if node is not victim)
    with scene.writing() as writers:
        scene.lab.power_off(victim)
        wait_pair(primary, secondary)
        writers.wait_served_by(primary)
        sent_before = sent_bytes(primary, victim)
        with sending_only_changes(primary, victim):
            scene.lab.boot(victim)
            assert wait_three(scene.nodes, VOLUME) == (primary, secondary, victim)
        assert sent_bytes(primary, victim) > sent_before
        writers.wait_served_by(primary)
    scene.judge()


@on_each_role
def test_a_node_that_returns_gets_only_the_changes_from_a_later_primary(scene, role):
    victim = getattr(scene.roles, role)
    first, second = (node for node in scene.roles if node is not victim)
    with scene.writing() as writers:
        scene.lab.power_off(victim)
        wait_pair(first, second)
        writers.wait_served_by(first)
        ctl(first, "switch", VOLUME, f"--to={second.name}", "--drop-clients")
        writers.wait_served_by(second)
        with sending_only_changes(second, victim):
            scene.lab.boot(victim)
            assert wait_three(scene.nodes, VOLUME) == (second, first, victim)
    scene.judge()


def test_the_former_follower_serves_alone_after_both_members_died_in_turn(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.lab.power_off(primary)
        wait_pair(secondary, follower)
        writers.wait_served_by(secondary)
        scene.lab.power_off(secondary)
        writers.wait_served_by(follower)
    scene.judge_survivors(follower)
    with sending_only_changes(follower, primary), sending_only_changes(follower, secondary):
        assert scene.judge().primary is follower


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_a_member_serves_alone_when_the_other_two_nodes_die_at_once(scene, role):
    survivor = getattr(scene.roles, role)
    with scene.writing() as writers:
        scene.lab.power_off(*(node for node in scene.roles if node is not survivor))
        survivor.wait_volume(lambda v: v["replicas"]["members"] == [survivor.name], "is alone")
        writers.wait_served_by(survivor)
    scene.judge_survivors(survivor)
    assert scene.judge().primary is survivor


def test_the_follower_has_every_write_but_needs_an_operator_when_both_members_die(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.lab.power_off(primary, secondary)
        assert_stays_secondary(follower, watch_s=3 * LEASE_S)
        assert follower.ctl("promote", VOLUME).returncode != 0
        ctl(follower, "promote", VOLUME, f"--peer-dead={primary.name},{secondary.name}")
        writers.wait_served_by(follower)
    scene.judge_survivors(follower)
    assert scene.judge().primary is follower


@pytest.mark.parametrize("count", [2, 3], ids=["members", "all"])
def test_the_members_resume_after_losing_power_at_once(scene, count):
    with scene.writing():
        scene.lab.power_off(*scene.roles[:count])
    assert scene.judge().primary in scene.roles[:2]


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_a_member_and_the_follower_serve_after_all_three_have_lost_power(scene, role):
    member = getattr(scene.roles, role)
    follower = scene.roles.follower
    absent = next(node for node in scene.roles[:2] if node is not member)
    with scene.writing():
        scene.lab.power_off(*scene.roles)
    scene.lab.boot(member, follower)
    member.wait_volume(lambda volume: volume["role"] == "primary", "serves")
    follower.wait_volume(lambda volume: "replicas" in volume, "has started its worker")
    wait_pair(member, follower)
    scene.judge_survivors(member, follower)
    assert scene.judge() == (member, follower, absent)
    assert seen_by(member, absent)["last_handshake"]["action"] != "full-source"


@on_each_role
def test_a_clean_stop_needs_no_etcd_and_leaves_two_replicas(scene, role):
    victim = getattr(scene.roles, role)
    primary, secondary = (node for node in scene.roles if node is not victim)
    members = [primary.name, secondary.name]
    with scene.writing() as writers:
        scene.stop_etcd()
        assert victim.stop() == 0
        primary.wait_volume(
            lambda v: v["replicas"]["members"] == members and not v["replicas"]["follower"],
            "has the other node as its secondary",
        )
        writers.wait_served_by(primary)
    scene.judge_survivors(primary, secondary)
    with sending_only_changes(primary, victim):
        assert scene.judge() == (primary, secondary, victim)


def test_the_last_node_serves_after_two_clean_stops(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        assert primary.stop() == 0
        wait_pair(secondary, follower)
        writers.wait_served_by(secondary)
        assert secondary.stop() == 0
        writers.wait_served_by(follower)
    scene.judge_survivors(follower)
    assert scene.judge().primary is follower


@on_each_role
def test_a_crashed_worker_rejoins_without_a_full_copy(scene, role):
    victim = getattr(scene.roles, role)
    starts = victim.volume()["worker_starts_total"]
    before = {node.name: total_sent_bytes(node) for node in scene.roles if node is not victim}
    with scene.writing() as writers:
        victim.signal_worker(signal.SIGKILL)
        victim.wait_volume(lambda v: v["worker_starts_total"] > starts, "has a new worker")
        writers.wait_served_by(wait_three(scene.nodes, VOLUME).primary)
    scene.judge()
    for node in scene.roles:
        assert total_sent_bytes(node) - before.get(node.name, 0) <= 2 * CHANGES_BYTES_MAX


def test_the_primary_pairs_with_the_follower_when_the_link_between_the_members_is_cut(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.lab.cut(primary, secondary, replication_only=True)
        wait_pair(primary, follower)
        writers.wait_served_by(primary)
        assert_stays_secondary(secondary)
    scene.judge_survivors(primary, follower)
    with sending_only_changes(primary, secondary):
        assert scene.judge() == (primary, follower, secondary)


def test_the_two_others_take_over_from_a_primary_whose_links_are_cut(scene):
    primary, secondary, follower = scene.roles
    for other in (secondary, follower):
        scene.lab.cut(primary, other, replication_only=True)
    wait_pair(secondary, follower)
    assert primary.volume()["role"] == "secondary"
    scene.judge_survivors(secondary, follower)
    with sending_only_changes(secondary, primary):
        assert scene.judge() == (secondary, follower, primary)


def test_a_primary_whose_links_are_cut_keeps_a_client_that_would_be_stranded(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        for other in (secondary, follower):
            scene.lab.cut(primary, other, replication_only=True)
        primary.wait_volume(lambda v: v["replicas"]["members"] == [primary.name], "is alone")
        writers.wait_served_by(primary)
    assert scene.judge().primary is primary


def test_the_primary_drops_the_follower_when_their_link_is_cut(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.lab.cut(primary, follower, replication_only=True)
        wait_pair(primary, secondary)
        writers.wait_served_by(primary)
    scene.judge_survivors(primary, secondary)
    with sending_only_changes(primary, follower):
        assert scene.judge() == scene.roles


def test_a_cut_between_the_receivers_changes_nothing_until_the_primary_dies(scene):
    primary, secondary, follower = scene.roles
    generation = primary.volume()["generation"]["id"]
    with scene.writing() as writers:
        scene.lab.cut(secondary, follower, replication_only=True)
        assert_stays_secondary(secondary, follower, watch_s=2 * LEASE_S)
        writers.wait_served_by(primary)
        assert primary.volume()["generation"]["id"] == generation
        scene.lab.power_off(primary)
        writers.wait_served_by(secondary)
        assert secondary.volume()["replicas"]["members"] == [secondary.name]
    scene.judge_survivors(secondary)
    assert scene.judge().primary is secondary


def test_both_members_report_a_cut_between_the_receivers_until_it_ends(scene):
    primary, secondary, follower = scene.roles

    def is_blocked(volume):
        found = [(each["node"], each["code"]) for each in volume["failover"]["blockers"]]
        return (secondary.name, "FOLLOWER_UNREACHABLE") in found

    scene.lab.cut(secondary, follower, replication_only=True)
    for node in (primary, secondary):
        node.wait_volume(is_blocked, "reports the cut", deadline_s=DEADLINE_S)
    assert not ctl(follower, "failover", "status", exit_status=10)["ready"]
    assert scene.judge() == scene.roles


def test_a_drain_of_the_primary_waits_for_a_cut_between_the_receivers(scene):
    primary, secondary, follower = scene.roles
    scene.lab.cut(secondary, follower, replication_only=True)
    try:
        assert error_of(primary, "node", "drain", primary.name)["code"] == "FOLLOWER_UNREACHABLE"
        assert primary.volume()["serving"]
        assert len(primary.volume()["replicas"]["in_sync"]) == 3
        scene.lab.mend()
        wait_for(lambda: wait_three(scene.nodes, VOLUME)[2] is primary, DEADLINE_S, "it follows")
    finally:
        ctl(primary, "node", "resume", primary.name)
    scene.judge()


def test_an_isolated_primary_returns_as_the_follower(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.lab.isolate(primary)
        wait_pair(secondary, follower)
        writers.wait_served_by(secondary)
        with sending_only_changes(secondary, primary):
            scene.lab.mend()
            assert wait_three(scene.nodes, VOLUME) == (secondary, follower, primary)
    scene.judge()


def test_the_loss_of_the_secondary_freezes_the_volume_until_etcd_returns(scene):
    primary, secondary, follower = scene.roles
    with scene.writing() as writers:
        scene.stop_etcd()
        scene.lab.power_off(secondary)
        assert_frozen(primary, writers)
        for node in scene.nodes:
            if node is not secondary:
                scene.lab.start_voter(node)
        wait_pair(primary, follower)
        writers.wait_served_by(primary)
    scene.judge_survivors(primary, follower)
    scene.judge()
