"""The pacer shares a send window between clients and a resync. The core and the link are stubs."""

from __future__ import annotations

import pytest

from nbdserver.protocol import NBD_CMD_FLUSH, NBD_CMD_READ
from nbdserver.requests import Request
from repl.core.model.lane import Credit, Decline
from repl.core.model.link_load import LinkLoad
from repl.core.resync.backlog import SILENT_S
from repl.link.send_window import SendWindow
from repl.node.worker.datapath.own_writes import OwnWrites
from repl.node.worker.datapath.pacing import ABSENT_WINDOW_BYTES, Pacer

KIB = 1 << 10
MIB = 1 << 20
WINDOW = 128 * KIB
CHUNK = 32 * KIB


class Link:
    """A connection with a fixed window."""

    window_bytes = WINDOW

    def __init__(self):
        self.queued_bytes = 0
        self.delivered_bytes = 0
        self.is_polled = False
        self.window = SendWindow()

    @property
    def free_bytes(self):
        return self.delivered_bytes + WINDOW - self.queued_bytes

    def measure(self):
        pass

    def await_window(self):
        self.is_polled = True


class Scene:
    """A primary with the member beta and the newcomer gamma. It also acts as core and reader."""

    def __init__(self):
        self.serving = True
        self.is_changing_holder = False
        self.failed = ""
        self.is_frozen = False
        self.load = LinkLoad()
        self.facts = {
            "link_load": self.load,
            "receiver_of_writes": "beta",
            "follower_of_writes": "",
            "newcomer_of_writes": "",
            "free_backlog_bytes": None,
            "unsent_write_bytes": 0,
            "resync_weight": 1,
        }
        self.links = {"beta": Link(), "gamma": Link()}
        self.written_bytes = 0
        self.copied_bytes = 0
        self.pacer = Pacer(self, self.links, self, self.feed)
        for name in self.links:
            self.pacer.on_connected(name)

    def query(self, read):
        return self.facts[read.__name__]

    def feed(self, requests):
        size_bytes = sum(request.length for request in requests)
        self.written_bytes += size_bytes
        if self.is_frozen:
            self.facts["unsent_write_bytes"] += size_bytes
        else:
            self.links["beta"].queued_bytes += size_bytes

    def reading_bytes(self, _name):
        return 0

    def read(self, jobs):
        for _number, _offset, length, is_digest, name in jobs:
            self.copied_bytes += length
            self.links[name].queued_bytes += 0 if is_digest else length

    def write(self, length):
        self.feed(self.pacer.admit([OwnWrites().request(0, length, bytes(length))], True))
        self.turn()

    def copy(self, size_bytes, name="beta", is_digest=False):
        self.pacer.read([(at, at, CHUNK, is_digest, name) for at in range(0, size_bytes, CHUNK)])
        self.turn()

    def turn(self):
        while self.pacer.is_waiting and self.pacer.release():
            pass

    def deliver(self, size_bytes, name="beta"):
        link = self.links[name]
        for _ in range(size_bytes // (8 * KIB)):
            link.delivered_bytes = min(link.delivered_bytes + 8 * KIB, link.queued_bytes)
            self.turn()


@pytest.fixture
def scene():
    return Scene()


def test_a_large_write_goes_out_as_the_link_delivers(scene):
    scene.write(32 * MIB)
    assert scene.written_bytes == WINDOW
    assert scene.links["beta"].is_polled
    scene.deliver(MIB)
    assert scene.written_bytes == MIB + WINDOW


@pytest.mark.parametrize(("is_target", "written_bytes"), [(True, MIB), (False, WINDOW)])
def test_writes_wait_for_a_stalled_link_only_if_it_leads_to_a_member(
    scene, is_target, written_bytes
):
    scene.facts["may_outrun_receiver"] = is_target
    scene.write(MIB)
    scene.links["beta"].window.stalled_s = SILENT_S + 0.1
    scene.turn()
    assert scene.written_bytes == written_bytes


def test_reads_and_flushes_pass_the_waiting_writes(scene):
    scene.write(MIB)
    others = [Request(None, command, 0, b"", 0, 0) for command in (NBD_CMD_READ, NBD_CMD_FLUSH)]
    assert scene.pacer.admit(others, True) == others


def test_a_frozen_core_gets_no_more_than_it_may_send_when_it_thaws(scene):
    scene.is_frozen = True
    for _ in range(64):
        scene.write(16 * KIB)
    assert scene.written_bytes == WINDOW


def test_that_also_holds_while_the_member_has_no_connection(scene):
    scene.is_frozen = True
    del scene.links["beta"]
    scene.write(MIB)
    assert scene.written_bytes == ABSENT_WINDOW_BYTES


def test_no_write_waits_on_a_primary_that_is_alone(scene):
    scene.write(32 * MIB)
    scene.facts["receiver_of_writes"] = ""
    scene.turn()
    assert scene.written_bytes == 32 * MIB


def test_no_write_waits_beyond_the_end_of_the_service(scene):
    scene.write(MIB)
    scene.serving = False
    scene.turn()
    assert not scene.pacer.is_waiting


def test_a_resync_fills_only_the_window(scene):
    scene.copy(4 * MIB)
    assert scene.copied_bytes == WINDOW
    assert scene.load.backed_up == {"beta"}


def test_digests_do_not_wait(scene):
    scene.copy(4 * MIB, is_digest=True)
    assert scene.copied_bytes == 4 * MIB


@pytest.mark.parametrize("weight", [1, 3])
def test_a_resync_and_the_clients_share_a_full_link_by_weight(scene, weight):
    scene.facts["resync_weight"] = weight
    scene.write(32 * MIB)
    scene.copy(32 * MIB)
    scene.deliver(16 * MIB)
    assert scene.copied_bytes / scene.written_bytes == pytest.approx(weight, rel=0.1)


def test_a_resync_goes_on_while_the_core_holds_writes_for_it(scene):
    scene.is_frozen = True
    scene.write(MIB)
    scene.copy(MIB)
    scene.deliver(MIB)
    assert scene.copied_bytes == MIB


def test_mirrored_writes_do_not_starve_the_resync_of_a_newcomer(scene):
    scene.links["gamma"].queued_bytes = 16 * MIB
    scene.copy(4 * MIB, "gamma")
    scene.deliver(2 * MIB, "gamma")
    assert scene.copied_bytes >= MIB
    assert scene.load.flooded == {"gamma"}


def test_writes_wait_for_the_link_to_the_follower_if_that_is_the_slower_one(scene):
    scene.facts["follower_of_writes"] = "gamma"
    scene.links["gamma"].queued_bytes = WINDOW
    scene.write(MIB)
    assert scene.written_bytes == 0
    assert scene.links["gamma"].is_polled


def test_a_new_connection_gets_no_chunk_of_the_old_one(scene):
    scene.copy(4 * MIB)
    scene.links["beta"] = Link()
    scene.pacer.on_connected("beta")
    scene.turn()
    assert scene.links["beta"].queued_bytes == 0


def test_a_rollback_is_woken_when_the_window_opens(scene):
    scene.write(WINDOW)
    assert not scene.load.ask()
    scene.turn()
    assert scene.load.is_awaited
    scene.deliver(8 * KIB)
    assert not scene.load.is_awaited


def test_the_lane_may_send_no_more_than_a_resyncs_backlog_takes(scene):
    scene.facts["free_backlog_bytes"] = 8 * KIB
    assert scene.pacer.lane_credit() == Credit(8 * KIB, 0)


def test_a_full_link_stays_the_reason_while_a_resyncs_backlog_has_space(scene):
    scene.facts["free_backlog_bytes"] = 8 * KIB
    scene.pacer.lane_credit()
    scene.pacer.expire_credit()
    scene.links["beta"].queued_bytes = scene.links["beta"].window_bytes
    scene.pacer.lane_credit()
    assert scene.pacer.why_no_credit is Decline.LINK


def test_the_lane_learns_which_part_of_the_window_may_expire(scene):
    window = scene.links["beta"].window
    window.update(0.0, 0, 0)
    window.update(0.05, CHUNK, CHUNK)
    assert scene.pacer.lane_credit().aging_bytes == CHUNK


def test_the_lane_does_not_widen_a_window_whose_horizon_may_be_shorter_than_a_run(scene):
    scene.links["beta"].window.set_lease(0.5)
    assert scene.pacer.lane_credit().aging_bytes == Credit().aging_bytes
