"""An operator's order to verify or repair: when it is refused, and which run it begins."""

from __future__ import annotations

from dataclasses import replace

from repl.core.model.differences import BLOCK_BYTES
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.model.verify_results import TEXT_CHARACTERS_MAX, Results, RunState, VerifyRun
from repl.core.state.volume_state import VolumeState
from repl.core.verify.first_verify import is_first_verify
from repl.core.verify.pair import Pair
from repl.core.verify.report import healable
from repl.messages.wording.reasons import reason


def refusal(volume: VolumeState, pair: Pair | None, order: VerifyOrder) -> Verdict | None:
    """Return why the replicas cannot be compared now, or None."""
    if order.is_alone:
        return _refusal_alone(volume, pair, order)
    if pair is None:
        return refused("NO_SUCH_PEER", volume.reason("no-peer"))
    peer = pair.peer
    known = [volume.node, *(each.name for each in volume.others())]
    if order.source not in ("", *known):
        return refused("NO_SUCH_PEER", reason("no-such-replica", keep=order.source, known=known))
    if volume.failed:
        return refused("DISK_FAILED", volume.reason("failed-see-status", reason=volume.failed))
    if peer.their_hello is not None and not pair.peer_verifies:
        return refused("PEER_TOO_OLD", peer.reason("cannot-verify"))
    if not peer.connected:
        return refused("PEER_NOT_IN_SYNC", peer.reason("not-connected"))
    if peer.phase is Phase.SPLIT_BRAIN:
        return refused("PEER_NOT_IN_SYNC", peer.reason("diverged"))
    if not peer.is_established:
        return refused("PEER_NOT_IN_SYNC", peer.reason("not-in-sync"))
    third = volume.third
    if third is not None and order.source == third.name:
        has_primary = volume.is_primary or peer.status.role == "primary"
        if not (has_primary and third.is_named):
            return refused("PEER_NOT_IN_SYNC", third.reason("source-left-out"))
    return None


def _refusal_alone(volume: VolumeState, pair: Pair | None, order: VerifyOrder) -> Verdict | None:
    if order.source not in ("", volume.node):
        cause = reason("no-such-replica", keep=order.source, known=[volume.node])
        return refused("NO_SUCH_PEER", cause)
    if volume.failed:
        return refused("DISK_FAILED", volume.reason("failed-see-status", reason=volume.failed))
    if order.needs_digests and not volume.coverage.is_on:
        return refused("NO_DIGESTS", volume.reason("no-digests"))
    if volume.record.inconsistent or volume.record.fresh:
        return refused("NO_DIGESTS", volume.reason("nothing-to-check"))
    if pair is not None and pair.peer_verifies and not pair.peer_knows_digests:
        return refused("PEER_TOO_OLD", pair.peer.reason("knows-no-digests"))
    return None


def plan(volume: VolumeState, results: Results, order: VerifyOrder) -> VerifyRun | Verdict:
    """Return the run that the order begins, or a verdict if it begins none."""
    size_bytes = volume.size_bytes
    end = order.offset + order.length if order.length else size_bytes
    if order.offset >= size_bytes or end > size_bytes:
        return refused("VERIFY_RANGE", volume.reason("out-of-range", size_bytes=size_bytes))
    start, end = (
        order.offset - order.offset % BLOCK_BYTES,
        min(end + -end % BLOCK_BYTES, size_bytes),
    )
    run = VerifyRun(
        id=volume.random_id(),
        source_id=_node_id(volume, order.source),
        start=start,
        end=end,
        cursor=start,
        is_whole=end - start == size_bytes,
        by=order.by[:TEXT_CHARACTERS_MAX],
        started_s=volume.wall_clock_s,
        rate_bytes_per_s=order.rate_bytes_per_s,
        until_s=order.duration_s and volume.wall_clock_s + order.duration_s,
        heals=order.heals,
        alone_id=volume.record.node_id if order.is_alone else 0,
    )
    last = results.run
    age_s = abs(volume.wall_clock_s - results.verified_s)
    is_recent = results.verified_s and age_s < order.older_than_s
    if results.running is None and is_recent and _first_to_heal(volume, results, run) is None:
        return granted(reason("verified-lately", age_s=age_s))
    running = results.running
    if running is not None and not is_first_verify(volume.record, running):
        return _beside(volume, results, run, order)
    if running is not None and run.is_whole and not (run.source_id or run.alone_id):
        # It takes the place of a clone's first verify, without that one's rate limit.
        return _continued(volume, results, replace(run, heals=True))
    if run.source_id and not any(each.start < end and start < each.end for each in results.ranges):
        return refused("NOTHING_TO_REPAIR", volume.reason("no-difference"))
    is_resumable = last is not None and last.state is RunState.STOPPED and not last.source_id
    if order.resumes and last is not None and is_resumable and last.alone_id == run.alone_id:
        return _continued(volume, results, run)
    return run


def _node_id(volume: VolumeState, name: str) -> int:
    if not name:
        return 0
    if name == volume.node:
        return volume.record.node_id
    return next(each.node_id for each in volume.others() if each.name == name)


def _beside(
    volume: VolumeState, results: Results, run: VerifyRun, order: VerifyOrder
) -> VerifyRun | Verdict:
    """Leave the work to the run that is running. New limits and `heals` apply to the rest of it."""
    running = results.running
    assert running is not None
    has_range = bool(order.offset or order.length)
    is_same_range = (run.start, run.end) == (running.start, running.end)
    covers = is_same_range or order.resumes or (running.is_whole and not has_range)
    is_same_kind = (running.source_id, running.alone_id) == (run.source_id, run.alone_id)
    if not is_same_kind or not covers:
        return refused("VERIFY_RUNNING", volume.reason("other-run", kind=running.kind))
    heals = run.heals or running.heals
    has_limits = order.rate_bytes_per_s not in (0, running.rate_bytes_per_s) or order.duration_s
    if not has_limits and heals == running.heals:
        return granted(reason("same-run", kind=running.kind))
    rate = run.rate_bytes_per_s or running.rate_bytes_per_s
    until_s = run.until_s or running.until_s
    changed = replace(run, rate_bytes_per_s=rate, until_s=until_s, heals=heals)
    return _continued(volume, results, changed)


def _continued(volume: VolumeState, results: Results, run: VerifyRun) -> VerifyRun:
    """Return a run with the range and the progress of the last one, and the limits of `run`.

    If only `run` heals, it goes back to the first damage that the last one has passed.
    """
    last = results.run
    assert last is not None
    run = replace(
        run,
        start=last.start,
        end=last.end,
        cursor=last.cursor,
        is_whole=last.is_whole,
        started_s=last.started_s,
        repaired_bytes=last.repaired_bytes,
        three_ids=last.three_ids,
        left_out=last.left_out,
        left_out_from=last.left_out_from,
    )
    first = None if last.heals else _first_to_heal(volume, results, run)
    return run if first is None else replace(run, cursor=min(run.cursor, first))


def _first_to_heal(volume: VolumeState, results: Results, run: VerifyRun) -> int | None:
    """Return the offset of the first known damage that a run would heal."""
    for start, end, _ in healable(volume, results) if run.heals else ():
        if start < run.end and run.start < end:
            return max(start, run.start)
    return None
