"""When the next comparison begins, after one of two doubted snapshots could not be compared."""

from types import SimpleNamespace
from unittest import mock

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.snapshot_index import OPERATOR, Snapshot, SnapshotIndex
from repl.core.model.snapshot_jobs import SnapshotResult
from repl.core.model.states import Phase
from repl.core.snapshots.exchange import RETRY_S, Exchange
from repl.core.snapshots.listing import SnapshotListing
from repl.core.wire import Type, decode_body, encode_body

OLDER, NEWER, BASE = 1, 2, 3
SNAPSHOTS = tuple(Snapshot(n, n, f"s{n}", OPERATOR, 0, 1 << 20) for n in (OLDER, NEWER, BASE))


class Scene:
    """A node that doubts the same two snapshots as its peer, and is summing the newer one."""

    def __init__(self):
        peer = mock.Mock(is_extra=False, phase=Phase.ESTABLISHED, connection_number=1)
        self.volume = mock.Mock(now=0.0, peers={"beta": peer}, extra=None, third=None)
        self.volume.record.everything_suspect = False
        self.volume.listed = self.volume.coverage.condemned.ranges = ()
        self.keeper = SimpleNamespace(
            index=SnapshotIndex(snapshots=SNAPSHOTS, doubted=(OLDER, NEWER)),
            submit=mock.Mock(),
            bytes_max=1 << 30,
            losses=0,
            pinned_id=0,
            has_area=True,
            may_edit=False,
            is_loading=False,
            has_lost_to_fault=False,
            is_busy=False,
            is_stuck=False,
        )
        state = SimpleNamespace(keeps_snapshots=False, target_ids=set())
        self.exchange = Exchange(self.volume, state, mock.Mock(), self.keeper, mock.Mock())
        listing = SnapshotListing(SNAPSHOTS, doubted=(OLDER, NEWER))
        body = decode_body(Type.SNAPSHOTS, encode_body(listing.to_json()))
        self.exchange.on_listing(peer, body | {"room_bytes": 0})
        self.poll()

    def poll(self):
        self.exchange.poll(is_cutting=False)

    def end_sum(self, result):
        _job, done = self.keeper.submit.call_args.args
        done(result)
        self.poll()

    def submitted(self):
        return [call.args[0] for call in self.keeper.submit.call_args_list]


def sums_of(*ids):
    return [jobs.Sum(each, BASE, 0) for each in ids]


def test_damage_in_one_snapshot_does_not_delay_the_next():
    scene = Scene()
    scene.end_sum(SnapshotResult(error="bad block", damaged=((NEWER, "bad block"),)))
    assert scene.submitted() == sums_of(NEWER, OLDER)


def test_a_comparison_that_fails_without_damage_is_repeated_only_after_a_wait():
    scene = Scene()
    scene.end_sum(SnapshotResult(error="out of memory"))
    assert scene.submitted() == sums_of(NEWER)
    scene.volume.now += RETRY_S
    scene.poll()
    assert scene.submitted() == sums_of(NEWER, NEWER)


def test_a_loss_to_a_fault_lasts_until_the_third_replica_has_listed_its_snapshots():
    scene = Scene()
    scene.keeper.has_lost_to_fault = True
    scene.volume.third = mock.Mock(is_established=True)
    scene.poll()
    assert scene.keeper.has_lost_to_fault
    scene.volume.third = None
    scene.poll()
    assert not scene.keeper.has_lost_to_fault
