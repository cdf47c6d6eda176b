"""When the lane runs, and the steps around each run (docs/internals/lane.md).

The lane sleeps until a socket is readable that it could serve. From then on it **visits** the event
loop as a callback that schedules itself again. A visit gets a grant, runs the native code until the
core or the loop is needed, and lets the core catch up. So Python never sees the lane halfway, and
the lane never runs under a grant that Python could have outdated.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final, cast

from nbdserver.connection import Connection
from nbdserver.disk.queue import DiskQueue, may_repeat_sync
from nbdserver.disk.ring import IoUring
from nbdserver.latency import BOUNDS_S, RequestLatency
from nbdserver.linux.shortage import is_shortage
from nbdserver.requests import Request
from repl.core import wire
from repl.core.lane.access import Permit
from repl.core.model.io_limits import LimitQueue
from repl.core.model.lane import Conditions, Credit, Decline, Journal, total_bytes
from repl.core.model.timeouts import PAUSE_S
from repl.core.volume import Volume
from repl.core.wire import Frame
from repl.disk.delta.files import File
from repl.disk.replica.backing import Backing
from repl.disk.replica.checks import WRITTEN_OFFSETS_MAX, QuickChecker
from repl.lane.types import REASONS, Geometry, Handed, Outcome, Timed, Traffic
from repl.link.connection import PeerConnection
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.busy_poll import BusyPoll
from repl.node.worker.datapath.client_reads import ClientReader
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.lane.digest_file import LentDigestFile
from repl.node.worker.datapath.lane.event_loop import WatchedLoop
from repl.node.worker.datapath.lane.handover import Handover
from repl.node.worker.datapath.lane.share import LaneShare
from repl.node.worker.datapath.lane.stalls import Stalls, is_client_stalled, is_link_stalled
from repl.node.worker.datapath.lane.streams import ClientStream, LinkStream, Stream
from repl.node.worker.datapath.latency import IS_MEASURED, ReplicaLatency
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.peer_writes import Applier

if TYPE_CHECKING:
    from repl.lane import _native
else:
    try:
        from repl.lane import _native
    except ImportError:  # an installation without a compiler
        _native = None

#: The longest run. Whatever polls the core's state sees the lane's progress at least this often.
RUN_S_MAX: Final = 0.05
#: After this time without traffic, the lane returns its sockets and sleeps.
IDLE_S: Final = 0.02
#: After this time, it also returns the memory of its slots.
MEMORY_KEPT_S = 10.0
#: A secondary's link wakes the lane only for this long after a WRITE frame. Pings alone do not.
FRAMES_EXPECTED_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Host:
    """The parts of the data path that the lane works beside."""

    loop: asyncio.AbstractEventLoop
    volume: Volume
    backing: Backing
    disk: DiskQueue
    reader: ClientReader
    writer: ClientWriter
    applier: Applier
    pacer: Pacer
    limits: LimitQueue[Request]
    spin: BusyPoll
    latency: ReplicaLatency
    peers: dict[str, PeerConnection]
    run_turn: Callable[[Callable[[], None]], None]
    deliver_frames: Callable[[str, PeerConnection, list[Frame]], None]
    #: Carry out the sync with this number in the disk's queue.
    queue_sync: Callable[[int], None]
    #: Whether an undo version is kept or is being begun, which must see each write first.
    keeps_undo: Callable[[], bool]
    #: Drop what the readers have cached about the backing's holes.
    forget_holes: Callable[[], None]
    #: `serve_lane` of `Committer` and of `SnapshotJobs`, which the lane calls in its run.
    serve_intents: Callable[[list[tuple[int, int]]], bool]
    serve_saves: Callable[[list[tuple[int, int]]], bool]
    #: The replica's digest file, if it has one now.
    digest_file: Callable[[], File | None]
    now_s: Callable[[], float] = volume_now_s


def _unavailable(host: Host) -> Decline | None:
    """Return why this worker can never use the lane, or None."""
    if os.environ.get("REPL_LANE") == "off" or not isinstance(host.loop, WatchedLoop):
        return Decline.OFF
    if _native is None:
        return Decline.NOT_BUILT
    if host.backing.direct is None:
        return Decline.WRITEBACK
    return None if isinstance(host.disk.ring, IoUring) else Decline.NO_IO_URING


class LaneDriver:
    """The lane of one volume. Its native part is made at the first request."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._loop = cast(WatchedLoop, host.loop)
        self._volume = host.volume
        self.unavailable = _unavailable(host)
        #: The volume's setting. It may change at any time.
        self.is_enabled = True
        self.share = LaneShare(self.unavailable or Decline.RESTING)
        self._lane: _native.Lane | None = None
        self._handover: Handover
        self._digest_file = LentDigestFile()
        #: The open streams, by their number and by their connection.
        self._streams: dict[int, Stream] = {}
        self._stream_of: dict[Connection | PeerConnection, Stream] = {}
        #: The clients whose sockets were readable, and that have no stream yet.
        self._knocking: list[Connection] = []
        self._request_latency: RequestLatency | None = None
        self._is_scheduled = False
        self._has_made_way = False
        #: Whether the last run has left work for which no socket will become readable.
        self._has_left_work = False
        self._stalls = Stalls()
        #: Whether the slots have been used since their memory was last returned.
        self._has_memory = False
        #: Whether requests in the lane have asked for a commit or a save that may still run.
        self._has_asked = False
        #: While the lane waits for those outside a run: `LaneAccess.preparations`, and since when.
        self._parked: tuple[int, float] | None = None
        self._active_s = 0.0
        self._frames_expected_until_s = 0.0
        self._counted_recalls = 0
        #: The size of the backing that the lane's checks are for.
        self._checked_bytes = 0
        #: The error of the lane's sync, which the next catch-up deals with.
        self._sync_error: OSError | None = None

    # What the data path reports.

    def watch(self, connection: Connection | PeerConnection) -> None:
        """Let the lane serve a new connection whenever it can."""
        direct = self._host.backing.direct
        if self.unavailable is not None or direct is None:
            return
        if isinstance(connection, Connection):
            export = connection.export
            is_coarser = export.minimum_block_bytes > direct.sector_bytes
            if is_coarser or export.maximum_block_bytes < _native.TRANSFER_BYTES_MAX:
                return  # the lane would take requests that this client must be refused
        connection.divert = self._on_readable

    def on_python_requests(self, requests: int) -> None:
        """Count clients' requests that take the Python path."""
        if self._volume.forwards:
            self.share.reason = Decline.FORWARDING  # a gateway's clients never wake the lane
        elif self._host.limits.is_exhausted(self._volume.now):
            self.share.reason = Decline.IO_LIMIT
        self._count_python(requests, 0)

    def on_python_frames(self, frames: list[Frame]) -> None:
        """Count a peer's frames that take the Python path."""
        if self._volume.is_primary:
            return
        writes = [frame[0] for frame in frames].count(wire.Type.WRITE)
        if writes:
            if self._volume.now >= self._frames_expected_until_s:
                self.share.reason = Decline.RESTING  # these are the first after a pause
            self._frames_expected_until_s = self._volume.now + FRAMES_EXPECTED_S
        self._count_python(writes, len(frames) - writes)

    def _count_python(self, requests: int, other_frames: int) -> None:
        if self.unavailable is not None or not self.is_enabled:
            self.share.reason = self.unavailable or Decline.OFF
        self.share.on_python(requests, other_frames, self._volume.now)

    def after_turn(self) -> None:
        """Wake a parked lane if the turn that has just ended may concern its requests."""
        if self._parked is None:
            return
        preparations, since_s = self._parked
        handover, access = self._handover, self._volume.lane
        has_news = access.preparations != preparations or not access.is_preparing
        is_overdue = self._volume.now - since_s > RUN_S_MAX
        if has_news or is_overdue or handover.has_results or handover.has_withdrawn:
            self._wake()

    def tick(self) -> None:
        """Return the memory of an idle lane, and a digest file that has been replaced."""
        is_idle = self._volume.now - self._active_s >= MEMORY_KEPT_S
        if self._has_memory and is_idle and self._lane is not None:
            self._has_memory = not self._lane.free_memory()
        if self._lane is not None:
            self._digest_file.follow(self._lane, self._host.digest_file())

    def close(self) -> None:
        """Wait until the kernel has left the lane's memory. No visit follows."""
        lane, self._lane = self._lane, None
        self.unavailable = self.unavailable or Decline.OFF
        if lane is not None:
            self._handover.may_hold_requests = False
            self._loop.remove_reader(lane.fileno())
            lane.close()
            self._digest_file = LentDigestFile()

    # Waking.

    def _on_readable(self, connection: Connection | PeerConnection) -> bool:
        """Return whether the next visit looks after this socket. If not, Python reads it now."""
        stream = self._stream_of.get(connection)
        if stream is None or not stream.is_lent:
            if not self._wants(connection, stream):
                return False
            if stream is None and isinstance(connection, Connection):
                self._knocking.append(connection)
        self._wake()
        return True

    def _wants(self, connection: Connection | PeerConnection, stream: Stream | None) -> bool:
        if not self.is_enabled or self.unavailable is not None:
            return False
        now_s = self._host.now_s()
        if now_s < self.share.rests_until_s or not connection.may_lend_input:
            return False
        if isinstance(connection, PeerConnection):
            # Only the primary's link gets a stream. No visit would read that to a third node.
            is_sender = self._host.peers.get(self._volume.lane.sender_name) is connection
            is_expected = stream is not None or (
                is_sender and now_s < self._frames_expected_until_s
            )
            return is_expected and not connection.has_hidden_input
        if self._host.limits.is_exhausted(now_s):
            return False
        if stream is None and self._free_client_index() is None:
            self.share.reason = Decline.LIMIT
            return False
        return True

    def _free_client_index(self) -> int | None:
        indexes = range(_native.LINKS, _native.STREAMS)
        return next((index for index in indexes if index not in self._streams), None)

    def _wake(self) -> None:
        self._host.spin.stop()
        self._parked = None
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_unnoted(self._visit)

    # A visit.

    def _visit(self) -> None:
        self._is_scheduled = False
        if self.unavailable is not None:
            return
        if not self._has_made_way and self._loop.take_news():
            # Once round the loop, so that the run need not end at once for what is scheduled.
            self._has_made_way = True
            self._wake()
            return
        self._has_made_way = False
        self._host.run_turn(_nothing)
        lane = self._lane or self._open()
        if lane is None or self.unavailable is not None:
            return
        permit = self._settle(lane)
        if permit is None or self._run(lane, permit):
            self._wake()

    def _open(self) -> _native.Lane | None:
        host = self._host
        backing, ring = host.backing, host.disk.ring
        assert backing.direct is not None and isinstance(ring, IoUring)
        sector_bytes = backing.direct.sector_bytes
        try:
            lane = self._lane = _native.Lane(
                Geometry(sector_bytes, wire.PAYLOAD_BYTES_MAX, PAUSE_S, tuple(BOUNDS_S)),
                backing.fileno(),
                ring.uses_threads,
                self._loop.epoll_fileno(),
                self._loop.news,
                self._judge_reads,
                self._judge_sync,
                self._prepare,
            )
        except (OSError, MemoryError) as error:
            self._knocking.clear()
            if is_shortage(error):  # the disk's queue has a ring, so this host offers io_uring
                self.share.on_shortage(host.now_s())
                return None
            self._volume.note("warning", f"the lane is not used: {error}")
            self.unavailable = Decline.NO_IO_URING
            return None
        self._handover = Handover(
            lane, self._volume, host.disk, host.writer, host.applier, self._adopt
        )
        self._loop.add_reader(lane.fileno(), self._wake)
        return lane

    def _settle(self, lane: _native.Lane) -> Permit | None:
        """Get a grant, and fit the streams to it.

        Return None if Python had to take something over. That may have changed anything, so the
        next visit starts afresh.
        """
        handover = self._handover
        if handover.has_withdrawn:
            self._resubmit()
            return None
        self._digest_file.follow(lane, self._host.digest_file())
        permit = self._permit()
        if not handover.enter(permit):
            self.share.reason = permit.refusal or Decline.GENERATION
            self._resubmit()
            return None
        if self._reclaim_streams(permit):
            return None
        self._open_streams(lane, permit)
        return permit

    def _permit(self) -> Permit:
        host = self._host
        given = Conditions(
            obstacle=Decline.UNDO if host.keeps_undo() else None,
            credit=host.pacer.lane_credit() if self._volume.is_primary else Credit(),
            may_sync=host.backing.begin_sync(),
            allowance=host.limits.allowance(),
            hole_unit_bytes=host.backing.hole_unit_bytes,
            has_digest_file=self._digest_file.file is not None,
        )
        conditions = self._handover.conditions(given)
        if not self.is_enabled:
            return self._volume.lane.permit_nothing(conditions, Decline.OFF)
        permit = self._volume.lane.permit(conditions)
        for name in permit.link_names:
            if name and (name not in host.peers or host.peers[name].closed):
                return self._volume.lane.permit_nothing(conditions, Decline.CLOSED)
        return permit

    def _reclaim_streams(self, permit: Permit) -> bool:
        """Take back what the lane may not use in the next run. Return whether there was any."""
        for stream in self._streams.values():
            is_current = permit.permits_any and self._is_current(stream, permit)
            if is_current and isinstance(stream, ClientStream) and not stream.is_usable:
                self.share.reason = Decline.CLOSED
                self._handover.empty_stream(stream.index)
                self._resubmit()
                self._close_stream(stream)
                return True
            if not (is_current and stream.is_usable):
                self.share.reason = permit.refusal or Decline.CLOSED
                self._close_streams()
                return True
            if stream.is_lent and not stream.connection.may_lend_input:
                if isinstance(stream, ClientStream):
                    has_backlog = not stream.connection.sends_directly
                    self.share.reason = Decline.BACKLOG if has_backlog else Decline.LIMIT
                self._return_input(stream)
                return True
        return False

    def _return_input(self, stream: Stream) -> None:
        """Give Python a stream's requests that have not begun, and all that follow them."""
        self._handover.withdraw(stream.index)
        self._resubmit()
        stream.return_input()

    def _is_current(self, stream: Stream, permit: Permit) -> bool:
        if isinstance(stream, ClientStream):
            return permit.grant.may_read
        return self._host.peers.get(permit.link_names[stream.index]) is stream.connection

    def _close_streams(self) -> None:
        """Give Python all requests and all sockets."""
        self._handover.empty_lane()
        self._resubmit()
        for stream in list(self._streams.values()):
            self._close_stream(stream)

    def _close_stream(self, stream: Stream) -> None:
        del self._streams[stream.index]
        del self._stream_of[stream.connection]
        stream.close()

    def _open_streams(self, lane: _native.Lane, permit: Permit) -> None:
        host = self._host
        for index, name in enumerate(permit.link_names):
            if name and index not in self._streams:
                self._add(LinkStream(lane, index, host.peers[name], self._deliverer(name)))
        knocking, self._knocking = self._knocking, []
        for connection in knocking if permit.grant.may_read else ():
            free = self._free_client_index()
            is_new = connection not in self._stream_of
            if is_new and free is not None and connection.may_lend_input:
                self._add(ClientStream(lane, free, connection, host.reader.on_failed_elsewhere))
                self._request_latency = connection.latency
        if self._volume.is_primary:
            self._frames_expected_until_s = 0.0

    def _add(self, stream: Stream) -> None:
        self._streams[stream.index] = stream
        self._stream_of[stream.connection] = stream

    def _deliverer(self, name: str) -> Callable[[PeerConnection, list[Frame]], None]:
        return lambda connection, frames: self._host.deliver_frames(name, connection, frames)

    def _run(self, lane: _native.Lane, permit: Permit) -> bool:
        """Run the lane once, and catch up. Return whether another visit must follow."""
        spin = self._host.spin
        if self._checked_bytes != self._host.backing.size_bytes:
            self._checked_bytes = self._host.backing.size_bytes
            lane.set_checks(self._host.backing.quick_checks(QuickChecker.LANE))
        duration_s, may_send = self._begin_run(lane, permit)
        muted = sum([1 << stream.index for stream in self._streams.values() if stream.is_muted])
        may_spin = spin.is_allowed_in_lane
        traffic, spun_s, unsubmitted = lane.run(duration_s, may_spin, may_send, muted)
        spin.spun_s += spun_s
        goes_on = self._end_run(permit, [Traffic._make(fields) for fields in traffic], unsubmitted)
        return goes_on and (unsubmitted > 0 or not self._park())

    def _park(self) -> bool:
        """Do without visits while the core prepares requests, if nothing else needs one.

        A commit or a save takes several turns, and a visit after each would cost more than they do.
        The lane's sockets and its ring still wake it.
        """
        handover, access = self._handover, self._volume.lane
        self._has_asked = self._has_asked and access.is_preparing
        if not self._has_asked or self._is_scheduled or self._has_left_work:
            return False
        if handover.has_results or handover.has_withdrawn:
            return False
        self._parked = (access.preparations, self._volume.now)
        return True

    # The simulator uses these two halves of `_run`, and lets time pass between them.

    def _begin_run(self, lane: _native.Lane, permit: Permit) -> tuple[float, int]:
        """Give the lane its grant and its input. Return `duration_s` and `may_send` for its run."""
        now_s = self._volume.now
        if not permit.permits_any:
            assert permit.refusal is not None
            self.share.on_refused(permit.refusal, now_s)
        is_resting = now_s < self.share.rests_until_s
        may_send = 0
        for stream in self._streams.values():
            if not is_resting:
                stream.lend_input()
            if isinstance(stream, ClientStream):
                stream.set_terms()
            if stream.connection.sends_directly:
                may_send |= 1 << stream.index
        is_needed = permit.permits_any and not self._handover.has_results
        duration_s = self._loop.free_s(RUN_S_MAX) if is_needed else 0.0
        lane.begin(permit.grant)
        return duration_s, may_send

    def _end_run(self, permit: Permit, traffic: list[Traffic], unsubmitted: int) -> bool:
        """Catch up after a run. Return whether another visit must follow."""
        handover = self._handover
        self._catch_up(permit, traffic)
        if handover.may_hold_requests or handover.has_results or unsubmitted:
            return True
        is_idle = self._volume.now - self._active_s >= IDLE_S
        if self._streams and (is_idle or self._volume.now < self.share.rests_until_s):
            self._close_streams()
            self._host.run_turn(_nothing)
        return bool(self._streams) or handover.has_results

    # After a run.

    def _catch_up(self, permit: Permit, traffic: list[Traffic]) -> None:
        host, handover = self._host, self._handover
        # Before any turn, because what the lane could not send must stay ahead of Python's output.
        for each in traffic:
            self._streams[each.stream].count(each)
        journal, outcome, why = handover.catch_up()
        newest = journal.written[-WRITTEN_OFFSETS_MAX:]
        host.backing.written_offsets.extend([offset for offset, _length in newest])
        host.limits.on_carried(outcome.requests_paid_s, outcome.bytes_paid_s)
        if journal.begun and self._volume.is_primary:
            host.pacer.on_carried(total_bytes(journal.begun) - outcome.trimmed_bytes)
        if outcome.trimmed_bytes:
            host.forget_holes()
        self._has_asked = self._has_asked or bool(journal.unmarked or journal.unsaved)
        has_unparsed_input = any(each.has_unparsed_input for each in traffic)
        self._has_left_work = has_unparsed_input or bool(outcome.leaving)
        if outcome.wants_credit:
            host.pacer.await_credit()
        if outcome.carried or journal.begun or any(each.received_bytes for each in traffic):
            self._active_s = journal.now_s
            self._has_memory = True
        host.run_turn(self._end_failed_sync)
        self._count(journal, outcome)
        for each in traffic:
            self._streams[each.stream].follow_up(each)
        handover.pass_results_on()
        self._leave_to_python(permit, outcome, why)
        self._return_stalled(traffic, permit.grant.wait_s_max)

    def _leave_to_python(self, permit: Permit, outcome: Outcome, why: Decline | None) -> None:
        """Give Python what the lane has declined. With `why`, that is everything."""
        if outcome.leaving:
            self.share.reason = REASONS[outcome.leaving] or self.share.reason
            if self.share.reason is Decline.DIGEST and not _native.HAS_XXHASH:
                self.share.reason = Decline.NO_XXHASH
        for _stream, number in outcome.declines:
            reason = REASONS[number] or permit.refusal or Decline.CONTROL_FRAME
            # On a primary, a peer's frame takes no client's request out of the lane.
            if reason is not Decline.CONTROL_FRAME or not self._volume.is_primary:
                self.share.reason = reason
            if self.share.reason is Decline.LINK:
                self.share.reason = self._host.pacer.why_no_credit
        self.share.reason = why or self.share.reason
        self._resubmit()
        for index, number in outcome.declines:
            stream = self._streams[index]
            if REASONS[number] is Decline.CLOSED:
                stream.connection.divert = None
            elif REASONS[number] is Decline.MEMORY:
                cast(Connection, stream.connection).reclaim_memory()
            stream.return_input()
        for stream in self._streams.values() if why is not None else ():
            stream.return_input()

    def _return_stalled(self, traffic: list[Traffic], wait_s_max: float) -> None:
        stalled = []
        for each in traffic:
            stream = self._streams[each.stream]
            is_stalled = is_client_stalled if isinstance(stream, ClientStream) else is_link_stalled
            if stream.is_lent and is_stalled(each):
                stalled.append(each.stream)
        for index in self._stalls.on_run(stalled, self._volume.now, wait_s_max):
            self.share.reason = Decline.SLOW
            self._return_input(self._streams[index])

    def _count(self, journal: Journal, outcome: Outcome) -> None:
        host = self._host
        self.share.on_carried(outcome.carried)
        self.share.on_recalled(self._handover.recalls - self._counted_recalls)
        self._counted_recalls = self._handover.recalls
        if journal.frames is not None and journal.begun:
            self._frames_expected_until_s = journal.now_s + FRAMES_EXPECTED_S
        if journal.links[0] is not None:
            host.latency.on_applied(cast(int, journal.links[0][2]), journal.now_s)
        for timed, count, mean_s in outcome.durations if IS_MEASURED else ():
            owner = self._request_latency if timed < Timed.PEER else host.latency
            if owner is not None:
                getattr(owner, Timed(timed).name.lower()).add(mean_s, count)

    def _resubmit(self) -> None:
        """Give Python the withdrawn requests. That runs turns, which may withdraw more."""
        by_stream = attrgetter("stream")
        while withdrawn := self._handover.take_withdrawn():
            for index, requests in groupby(sorted(withdrawn, key=by_stream), by_stream):
                self._streams[index].resubmit(list(requests))

    def _adopt(self, handed: Handed) -> Request:
        return cast(ClientStream, self._streams[handed.stream]).adopt(handed)

    # In a run.

    def _prepare(self, unmarked: list[tuple[int, int]], unsaved: list[tuple[int, int]]) -> bool:
        """Begin and end routine commits and saves. Return whether the run may go on.

        If not, the catch-up gets the same ranges. Asking twice does no harm.
        """
        has_committed = self._host.serve_intents(unmarked)
        if unmarked and not has_committed:
            return False
        has_saved = self._host.serve_saves(unsaved)
        if unsaved and not has_saved:
            return False
        if has_committed:
            return not self._volume.lane.is_commit_due
        return has_saved

    # The backing's checks. The lane calls the first two in its run, so they leave the core alone.

    def _judge_reads(self) -> bool:
        try:
            self._host.backing.end_reads()
        except OSError:
            return False
        return True

    def _judge_sync(self, result: int) -> bool:
        try:
            if result < 0:
                raise OSError(-result, os.strerror(-result))
            self._host.backing.end_sync(None)
        except OSError as error:
            self._sync_error = error
            return False
        return True

    def _end_failed_sync(self) -> None:
        error, self._sync_error = self._sync_error, None
        if error is None:
            return
        if may_repeat_sync(error.errno):
            self._host.queue_sync(self._volume.lane.running_sync)
            return
        # A failed sync is never repeated: the kernel may have dropped what it could not write.
        self._host.backing.on_sync_failed()
        self._volume.disk_failed(f"sync: {error}")


def _nothing() -> None:
    """Feed no input into a turn."""
