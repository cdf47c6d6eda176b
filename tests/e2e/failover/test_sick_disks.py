"""Disks that hang, fill up or crawl, and a stopped supervisor, with real etcd and the ledger.

A fault lasts until its test ends it, so service that returns meanwhile needs no sick disk.
"""

import contextlib
import dataclasses
import os
import signal
import time
from dataclasses import dataclass

import pytest

from tests.e2e.failover_checks import Reader, assert_stays_secondary, events, failover_status
from tests.e2e.judging import assert_promises_kept
from tests.support import libnbd
from tests.support.daemon import MIB, POLL_PAUSE_S, ROOT, VolumeSpec, wait_for
from tests.support.etcd import Voters, wait_ready
from tests.support.lab import BLOCK_BYTES, BaseLab
from tests.support.ledger import Ledger
from tests.support.ledger_client import judge_over_nbd
from tests.support.pair import Pair, is_in_sync
from tests.support.services import outcome
from tests.support.sickness import SICKNESSES
from tests.support.small_disk import needs_loop
from tests.torture.hardware import Hardware

pytestmark = [pytest.mark.slow, needs_loop]

SHORT = {"disk_timeout_s": 3.0}
LEASE_S = 2.0
#: The end of the volume, which lies beyond the ledger.
COLD_BYTES = 64 * MIB
#: Longer than a slow secondary may delay its primary.
WATCH_SLOW_S = 35.0
#: A `sitecustomize` module. After a few slow writes, a worker leaves all writes to its threads for
#: some seconds. On a busy machine that happens at random.
NO_PAUSE_OF_CACHED_WRITES = """
import sys
if "repl.node.worker" in sys.orig_argv:
    from nbdserver.disk import cached_writes
    cached_writes.LOST_S_MAX = float("inf")
"""


@dataclass
class Ward(Pair):
    """A pair whose nodes can get sick. alpha is primary at first."""

    ledger: Ledger | None = None
    voters: Voters | None = None
    #: By the node's name.
    faults: dict = dataclasses.field(default_factory=dict)

    writing = BaseLab.writing

    def write_to_a_cold_place(self, node):
        """Send a write that needs a new intent and new room, and do not wait for its answer."""
        nbd = libnbd.load()
        handle = nbd.NBD()
        handle.connect_uri(node.uri())
        # Zeroes are there already, so the outcome makes no difference to the replicas.
        handle.aio_pwrite(bytes(BLOCK_BYTES), handle.get_size() - BLOCK_BYTES)
        self.mounts.callback(lambda: handle)

    def assert_recovers(self):
        """End the faults, wait until both nodes are fit, judge them, and return the primary."""
        for fault in self.faults.values():
            fault.end()
        for node in self.nodes:
            node.wait_volume(
                lambda v: not v["problem"] and not ailments(v) and is_in_sync(v), "is well again"
            )
        if self.voters is not None:
            wait_ready(self)
        (primary,) = (node for node in self.nodes if node.volume()["serving"])
        for node in self.nodes:
            # Thousands of small reads through FUSE would take most of a test's time.
            if (shown := node.folder / "disk" / "shown").exists():
                node.disk_folder = shown
        assert_promises_kept(self, primary, self.ledger)
        for node in self.nodes:
            assert "Traceback" not in node.log_text()
        return primary


@pytest.fixture
def make_ward():
    with contextlib.ExitStack() as stack:
        wards = []

        def make(*, engine=True, timeouts=SHORT, options=(), written_bytes=32 * MIB, **sicknesses):
            """`sicknesses` names an entry of `SICKNESSES` for alpha, beta or both."""
            voters = stack.enter_context(Voters.make()) if engine else None
            volume = VolumeSpec("r0", written_bytes + COLD_BYTES, options)
            ward = stack.enter_context(Ward.make((volume,), timeouts))
            wards.append(ward)
            ward.voters, ward.ledger = voters, Ledger(written_bytes // BLOCK_BYTES, seed=39)
            for name, sickness in sicknesses.items():
                ward.faults[name] = SICKNESSES[sickness].prepare(getattr(ward, name), ward.mounts)
                stack.callback(ward.faults[name].end)
            for node in ward.nodes:
                node.failover = voters.options(LEASE_S) if engine else ()
                node.write_config()
            ward.start_in_sync(primary=None if engine else ward.alpha)
            assert not engine or wait_ready(ward) is ward.alpha
            return ward

        yield make
        for ward in wards:
            BaseLab.print_logs(ward)  # pytest shows them if the test has failed


def ailments(volume):
    return {(each["node"], each["code"]) for each in volume.get("fitness", {}).get("ailments", ())}


def wait_ailment(node, sick, code):
    """Wait until the node's status names this ailment of `sick`, and is not OK."""
    volume = node.wait_volume(
        lambda v: (sick.name, code) in ailments(v), f"reports {code} of {sick.name}"
    )
    assert volume["health"]["level"] != "ok"
    assert all(each["why"] and each["next"] for each in volume["fitness"]["ailments"])


def cache(mode):
    return (f'cache = "{mode}"',)


@pytest.mark.parametrize(
    ("sickness", "mode", "timeouts"),
    [
        *(
            pytest.param(sickness, mode, SHORT, id=f"{sickness}-{mode}")
            for sickness, mode in (
                ("reads hang", "direct"),
                ("reads hang", "writeback"),
                ("writes hang", "writeback"),  # direct: "default timeout"
                ("syncs hang", "writeback"),  # direct: the tests without an engine
                ("server hangs", "direct"),
                ("device hangs", "direct"),
                ("device hangs", "writeback"),
                ("backing full", "writeback"),  # direct: "all full"
            )
        ),
        pytest.param("state frozen", "direct", SHORT, id="state frozen"),
        pytest.param("state and backing frozen", "direct", SHORT, id="all frozen-direct"),
        pytest.param("state and backing full", "direct", SHORT, id="all full"),
        pytest.param("disk hangs", "direct", {}, id="default timeout"),
    ],
)
def test_sick_primary_gives_way_and_rejoins(make_ward, sickness, mode, timeouts):
    ward = make_ward(alpha=sickness, options=cache(mode), timeouts=timeouts)
    alpha, beta = ward.nodes
    with ward.writing() as writers:
        writers.wait_served_by(alpha, 100)
        reader = Reader(alpha)
        ward.faults["alpha"].begin()
        if SICKNESSES[sickness].needs_read:
            reader.send(offset=8 * MIB)
        else:
            ward.write_to_a_cold_place(alpha)
        writers.wait_served_by(beta)
        if not SICKNESSES[sickness].needs_read:
            reader.send()
        assert reader.outcome() == "closed"
        wait_ailment(alpha, alpha, SICKNESSES[sickness].ailment)
        assert not alpha.volume()["serving"]
        assert failover_status(beta)[0] == 10
    judge_over_nbd(ward.ledger, beta.uri())
    with ward.writing() as writers:
        writers.wait_served_by(beta)
        ward.faults["alpha"].end()
        ward.wait_in_sync()
        writers.wait_served_by(beta)
    assert ward.assert_recovers() is beta
    assert outcome(alpha, "switch", "r0", "--drop-clients")["primary"] == "alpha"
    judge_over_nbd(ward.ledger, alpha.uri())


def test_primary_whose_writes_wait_in_a_thread_gives_way_in_writeback_mode(make_ward):
    """A zeroing runs in a thread, so the freeze leaves the event loop running."""
    ward = make_ward(alpha="state and backing frozen", options=cache("writeback"))
    alpha, beta = ward.nodes
    with ward.writing(zero_every=1) as writers:
        writers.wait_served_by(alpha, 100)
        ward.faults["alpha"].begin()
        writers.wait_served_by(beta)
        wait_ailment(alpha, alpha, "DISK_STUCK")
        alpha.wait_volume(lambda v: v["role"] == "secondary" and not v["problem"], "has given way")
    assert ward.assert_recovers() is beta


def test_primary_whose_worker_waits_for_its_disk_is_replaced(make_ward, tmp_path, monkeypatch):
    """In writeback mode the event loop does small writes itself, so a freeze stops it.

    That needs a write whose intent is stored, while no thread is changing the backing. So each
    writer stays within one extent, and sends no zeroing.
    """
    (tmp_path / "sitecustomize.py").write_text(NO_PAUSE_OF_CACHED_WRITES)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    ward = make_ward(
        alpha="state and backing frozen", options=cache("writeback"), written_bytes=2 * MIB
    )
    alpha, beta = ward.nodes
    with ward.writing(depth=1, zero_every=0) as writers:
        writers.wait_served_by(alpha, 100)
        reader = Reader(alpha)
        ward.faults["alpha"].begin()
        writers.wait_served_by(beta)
        reader.send()
        assert reader.outcome() == "closed"
        wait_ailment(alpha, alpha, "DISK_STUCK")
        volume = alpha.volume()
        assert volume["problem"]["code"] == "WORKER_SILENT"
        assert not volume["fitness"]["fit"] and not volume["fitness"]["can_hand_over"]
        assert "replctl promote r0 --peer-dead alpha" in alpha.ctl("status").stdout
        ward.faults["alpha"].end()
    assert ward.assert_recovers() is beta


def test_without_an_engine_a_worker_that_cannot_end_costs_its_node_the_address():
    with Pair.make((VolumeSpec("r0", 16 * MIB),), SHORT) as pair:
        alpha, beta = pair.nodes
        sick, fit = (Hardware.install(node, pair.mounts) for node in pair.nodes)
        pair.start_in_sync(primary=alpha)
        wait_for(lambda: sick.is_reachable)
        sick.state.freeze()
        try:
            alpha.wait_volume(lambda v: ailments(v), "waits for its disk")
            alpha.signal_worker(signal.SIGKILL)
            volume = alpha.wait_volume(lambda v: "--peer-dead" in v["next"], "advises a promotion")
            assert not sick.is_reachable
            assert [each["state"] for each in volume["services"]["entries"]] == ["stopped"]
            for advice in (volume["next"], alpha.ctl_ok("explain", "DISK_STUCK")):
                assert "replctl switch" not in advice
            beta.ctl_ok(*volume["next"].rpartition("replctl ")[2].split())
            wait_for(lambda: fit.is_reachable)
        finally:
            sick.state.thaw()


def test_primary_whose_supervisor_is_stopped_gives_way(make_ward):
    ward = make_ward()
    alpha, beta = ward.nodes
    with ward.writing() as writers:
        writers.wait_served_by(alpha)
        os.kill(alpha.process.pid, signal.SIGSTOP)
        writers.wait_served_by(beta)
        wait_ailment(beta, alpha, "SUPERVISOR_SILENT")
        os.kill(alpha.process.pid, signal.SIGCONT)
    assert ward.assert_recovers() is beta


@pytest.mark.parametrize("mode", ["direct", "writeback"])
def test_secondary_whose_disk_is_stuck_never_claims(make_ward, mode):
    """So much is in flight that beta stops reading its socket, and hears no more of alpha."""
    ward = make_ward(beta="writes hang", options=cache(mode), timeouts={}, written_bytes=256 * MIB)
    alpha, beta = ward.nodes
    with ward.writing(depth=1, run_blocks=256, zero_every=0, flush_every=0) as writers:
        writers.wait_served_by(alpha, 5)
        ward.faults["beta"].begin()
        writers.clients["alpha"].depth = 160
        assert_stays_secondary(beta, watch_s=1.0)
        ward.voters.send_signal(signal.SIGSTOP)
        assert_stays_secondary(beta, watch_s=3.5)
        ward.voters.send_signal(signal.SIGCONT)
        writers.clients["alpha"].depth = 1
        writers.wait_served_by(alpha, 170)
    assert "CLAIM_GRANTED" not in events(beta)
    assert ward.assert_recovers() is alpha


@pytest.mark.parametrize("sickness", ["disk hangs", "device hangs", "state frozen"])
def test_idle_secondary_finds_its_own_sickness_and_tells_the_primary(make_ward, sickness):
    ward = make_ward(beta=sickness)
    ward.faults["beta"].begin()
    for node in ward.nodes:
        wait_ailment(node, ward.beta, "DISK_STUCK")
        assert failover_status(node)[0] == 10
    assert [node.volume()["fitness"]["fit"] for node in ward.nodes] == [True, False]
    with ward.writing() as writers:
        writers.wait_served_by(ward.alpha)
    assert ward.assert_recovers() is ward.alpha


def hang_both_disks(ward, is_peer_known_unfit):
    alpha, beta = ward.nodes
    ward.faults["beta"].begin()
    if is_peer_known_unfit:
        wait_ailment(alpha, beta, "DISK_STUCK")
    ward.faults["alpha"].begin()
    with ward.writing() as writers:
        for node in ward.nodes:
            wait_ailment(node, node, "DISK_STUCK")
        assert_stays_secondary(beta, watch_s=3 * SHORT["disk_timeout_s"])
        assert not is_peer_known_unfit or alpha.volume()["role"] == "primary"
        ward.faults["alpha"].end()
        writers.wait_served_by(alpha)
    assert ward.assert_recovers() is alpha
    assert "PROMOTED" not in events(beta)


def test_volume_does_not_move_back_and_forth_between_two_unfit_nodes(make_ward):
    ward = make_ward(alpha="disk hangs", beta="disk hangs")
    hang_both_disks(ward, is_peer_known_unfit=True)
    hang_both_disks(ward, is_peer_known_unfit=False)


@pytest.mark.parametrize(
    ("sickness", "mode", "engine", "load"),
    [
        pytest.param("writes take 1.5 s", "writeback", True, {"depth": 4}, id="writes-writeback"),
        pytest.param("syncs take 1.5 s", "direct", True, {"fua_every": 1}, id="syncs"),
        pytest.param("writes take 1.5 s", "direct", False, {"depth": 1}, id="no engine"),
    ],
)
def test_slow_secondary_is_named_left_behind_and_rejoins(make_ward, sickness, mode, engine, load):
    ward = make_ward(beta=sickness, options=cache(mode), engine=engine, timeouts={})
    alpha, beta = ward.nodes
    with ward.writing(**load) as writers:
        writers.wait_served_by(alpha)
        ward.faults["beta"].begin()
        wait_ailment(alpha, beta, "DISK_SLOW")
        # With beta, these would take minutes.
        writers.wait_served_by(alpha, 1000)
        assert alpha.volume()["health"]["level"] != "ok"
        ward.faults["beta"].end()
        ward.wait_in_sync()
    assert ward.assert_recovers() is alpha


@pytest.mark.parametrize(
    ("sicknesses", "engine", "options", "depth"),
    [
        pytest.param({"beta": "writes take 30 ms"}, True, (), 64, id="slower kind of disk"),
        pytest.param({"beta": "writes take 1.5 s"}, False, ('alone = "ask"',), 1, id="ask"),
        pytest.param(
            dict.fromkeys(("alpha", "beta"), "writes take 1.5 s"), True, (), 1, id="both slow"
        ),
    ],
)
def test_slowness_that_drops_no_replica(make_ward, sicknesses, engine, options, depth):
    ward = make_ward(engine=engine, options=options, timeouts={}, **sicknesses)
    alpha = ward.alpha
    with ward.writing(depth=depth, zero_every=0) as writers:
        writers.wait_served_by(alpha)
        for fault in ward.faults.values():
            fault.begin()
        ends_s = time.monotonic() + WATCH_SLOW_S
        while time.monotonic() < ends_s:
            volume = alpha.volume()
            assert volume["serving"] and is_in_sync(volume), volume
            time.sleep(10 * POLL_PAUSE_S)
        writers.wait_served_by(alpha, 2)
    assert ward.assert_recovers() is alpha
    assert alpha.peer_of()["resync_sent_bytes_total"] == 0


@pytest.mark.parametrize(
    ("sickness", "typed_on"),
    [("syncs hang", "beta"), ("state and backing frozen", "alpha"), ("backing full", "beta")],
)
def test_without_an_engine_status_warns_and_a_switch_works(make_ward, sickness, typed_on):
    ward = make_ward(alpha=sickness, engine=False)
    alpha, beta = ward.nodes
    with ward.writing() as writers:
        writers.wait_served_by(alpha, 100)
        ward.faults["alpha"].begin()
        for node in ward.nodes:
            wait_ailment(node, alpha, SICKNESSES[sickness].ailment)
            assert node.ctl("status", "--check").returncode in (10, 11)
        assert_stays_secondary(beta)
        node = getattr(ward, typed_on)
        advised = node.wait_volume(lambda v: "replctl switch" in v["next"], "advises a switch")
        result = outcome(node, *advised["next"].rpartition("replctl ")[2].split())
        assert isinstance(result, dict) and result["primary"] == "beta", result
        writers.wait_served_by(beta)
    judge_over_nbd(ward.ledger, beta.uri())
    assert ward.assert_recovers() is beta


def test_without_an_engine_a_stuck_primary_switches_after_the_connection_broke(make_ward):
    ward = make_ward(alpha="syncs hang", engine=False)
    alpha, beta = ward.nodes
    with ward.writing() as writers:
        writers.wait_served_by(alpha, 100)
        ward.faults["alpha"].begin()
        wait_ailment(alpha, alpha, "DISK_STUCK")
        beta.ctl_ok("disconnect", "r0")
        alpha.wait_volume(lambda v: not v["fitness"]["can_hand_over"], "has lost its peer")
        assert outcome(alpha, "switch", "r0", "--drop-clients") == "PEER_NOT_IN_SYNC"
        beta.ctl_ok("connect", "r0")
        alpha.wait_volume(lambda v: v["fitness"]["can_hand_over"], "hears its peer")
        assert outcome(alpha, "switch", "r0", "--drop-clients")["primary"] == "beta"
        writers.wait_served_by(beta)
    judge_over_nbd(ward.ledger, beta.uri())
    assert ward.assert_recovers() is beta


def test_pair_recovers_when_both_disks_hang_and_one_comes_back(make_ward):
    ward = make_ward(alpha="disk hangs", beta="disk hangs")
    with ward.writing() as writers:
        writers.wait_served_by(ward.alpha, 100)
        for node in ward.nodes:
            ward.faults[node.name].begin()
        for node in ward.nodes:
            wait_ailment(node, node, "DISK_STUCK")
        ward.faults["beta"].end()
        writers.wait_served_by(ward.beta)
    assert ward.assert_recovers() is ward.beta
