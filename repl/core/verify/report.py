"""The results of a comparison as events and as a part of the status."""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import Any

from repl.core.handshake.decision import Action
from repl.core.model.damage import Damage
from repl.core.model.differences import (
    RANGES_MAX,
    Difference,
    Differences,
    is_exact,
    overlapping,
    total_bytes,
    union,
)
from repl.core.model.progress import STALLED_AFTER_S, Progress
from repl.core.model.read_check import ReadCheck, ReadCounts
from repl.core.model.verify_results import Results, RunState, VerifyRun
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.first_verify import is_first_verify
from repl.messages.wording.reasons import Reason, reason

#: The most ranges in the status and in an event.
STATUS_RANGES = 8
#: No status has more, because each part begins at an edge of a range in one of the bounded lists.
PARTS_MAX = 8 * RANGES_MAX
#: A range, the nodes on which it is damaged, and whether it is lost.
_Part = tuple[Difference, list[str], bool]


def done_bytes(run: VerifyRun) -> int:
    """Return the bytes that a verify has compared, or that a repair has copied."""
    return run.repaired_bytes if run.source_id else run.cursor - run.start


def status(
    volume: VolumeState, results: Results, progress: Progress, obstacle: str, ranges_max: int
) -> dict[str, Any]:
    """Return the `verify` object of the status. `obstacle` is why no run could go on now."""
    parts = _parts(volume, results)
    return _summary(parts, ranges_max) | {
        "verified_s": results.verified_s or None,
        "run": results.run and _run_status(volume, results, progress, obstacle),
        "lost_bytes": total_bytes(part for part, _nodes, is_lost in parts if is_lost),
        "damage": {
            name: _damage_status(results.damage_of(node_id), volume.wall_clock_s)
            for node_id, name in node_names(volume).items()
        },
    }


def digests_status(volume: VolumeState, error: str) -> dict[str, Any] | None:
    """Return the `digests` object of the status; None if the replica keeps none."""
    if not volume.coverage.is_on:
        return None
    uncovered_bytes, share = volume.coverage.uncovered.set_bytes, volume.coverage.share
    return {"uncovered_bytes": uncovered_bytes, "covered_share": share, "error": error}


def read_check_status(mode: ReadCheck, reads: ReadCounts) -> dict[str, Any]:
    """Return the `read_check` object of the status."""
    share = reads.checked_bytes / reads.read_bytes if reads.read_bytes else None
    return {
        "mode": mode.value,
        "read_bytes": reads.read_bytes,
        "checked_bytes": reads.checked_bytes,
        "checked_share": share,
        "healed_blocks": reads.healed_blocks,
        "unhealed_blocks": reads.unhealed_blocks,
        "agreed_blocks": reads.agreed_blocks,
    }


def _damage_status(damage: Damage, now_s: int) -> dict[str, Any]:
    return {
        "damaged_bytes": total_bytes(damage.ranges),
        "found_bytes": damage.found_bytes,
        "healed_bytes": damage.healed_bytes,
        "episodes": damage.episodes,
        "found_s": damage.found_s or None,
        "is_repeated": damage.is_repeated(now_s),
    }


def _summary(parts: list[_Part], ranges_max: int = STATUS_RANGES) -> dict[str, Any]:
    return {
        "differing_bytes": total_bytes(part for part, _nodes, _is_lost in parts),
        "range_count": len(parts),
        "ranges": [_part_status(*each) for each in parts[:ranges_max]],
    }


def _part_status(part: Difference, nodes: list[str], is_lost: bool) -> dict[str, Any]:
    found = _range(part) | {"damaged_on": nodes[0] if len(nodes) == 1 else None, "lost": is_lost}
    if len(nodes) > 1 and not is_lost:
        found |= {"damaged_on": nodes[0], "also_damaged_on": nodes[1]}
    return found


def _range(part: Difference) -> dict[str, Any]:
    start, end, count = part
    return {"offset": start, "length": end - start, "differing_bytes": count}


def _parts(volume: VolumeState, results: Results) -> list[_Part]:
    """Cut the ranges where the proof changes. The caller must not change the list."""
    listed = Results(differences=results.differences, damage=results.damage, lost=results.lost)
    return _cut(listed, tuple(node_names(volume).items()), _other_count(volume))


def _other_count(volume: VolumeState) -> int:
    """Return how many other replicas could have a block. A third that never connected has none."""
    third = volume.third
    has_third = third is not None and third.name in node_names(volume).values()
    return len(volume.others() if has_third else volume.peers)


# Each status needs the parts, and cutting a full list holds up the clients for milliseconds.
@lru_cache(maxsize=4)
def _cut(results: Results, names: tuple[tuple[int, str], ...], peer_count: int) -> list[_Part]:
    damage = {name: results.damage_of(each).ranges for each, name in names}
    parts: list[tuple[Difference, list[str]]] = []
    for whole in results.ranges:
        inside = {name: overlapping(ranges, *whole[:2]) for name, ranges in damage.items()}
        own = [each for ranges in inside.values() for each in ranges]
        if is_exact(whole) and all(map(is_exact, own)):
            edges = sorted({*whole[:2], *(edge for each in own for edge in each[:2])})
            for start, end in pairwise(edges):
                nodes = [name for name in inside if overlapping(inside[name], start, end)]
                parts.append((Difference(start, end, end - start), nodes))
        else:
            parts += _parts_of_joined(results, whole, inside)
    return [(part, nodes, len(nodes) > peer_count) for part, nodes in sorted(parts)]


def _parts_of_joined(
    results: Results, whole: Difference, damage: dict[str, Differences]
) -> list[tuple[Difference, list[str]]]:
    """Return each node's damage, the lost blocks and the unproven rest. These may overlap."""
    lost = tuple(
        each
        for each in overlapping(results.lost, *whole[:2])
        if len(damage) > 1 and all(overlapping(ranges, *each[:2]) for ranges in damage.values())
    )
    parts = [(each, list(damage)) for each in lost]
    for name, ranges in damage.items():
        for start, end, count in ranges:
            if (count := count - total_bytes(overlapping(lost, start, end))) > 0:
                parts.append((Difference(start, end, count), [name]))
    differing_bytes = total_bytes(overlapping(results.differences, *whole[:2]))
    if (rest := differing_bytes - total_bytes(part for part, _nodes in parts)) > 0:
        parts.append((Difference(whole.start, whole.end, rest), []))
    return parts


def _lost(volume: VolumeState, results: Results) -> list[Difference]:
    return [part for part, _nodes, is_lost in _parts(volume, results) if is_lost]


def healable(volume: VolumeState, results: Results) -> list[Difference]:
    """Return the ranges that have damage, and that are not known to be lost."""
    damaged = union(*(results.damage_of(each).ranges for each in node_names(volume)))
    return [
        part
        for part, _nodes, is_lost in _parts(volume, results)
        if not is_lost and overlapping(damaged, part.start, part.end)
    ]


def node_names(volume: VolumeState) -> dict[int, str]:
    """Return the names of the nodes by their ids, as far as those are known."""
    names = {each.node_id: each.name for each in volume.others() if each.node_id}
    record = volume.record
    if volume.third is not None and not volume.third.node_id and record.lineage:
        # The two receivers may never have met.
        for node_id in set(record.generation.named) - {record.node_id, *names}:
            names[node_id] = volume.third.name
    return {volume.record.node_id: volume.node} | names


def _run_status(
    volume: VolumeState, results: Results, progress: Progress, obstacle: str
) -> dict[str, Any]:
    run = results.run
    assert run is not None
    remaining_bytes = run.end - run.cursor
    if run.source_id:
        ahead = (each for each in results.ranges if run.cursor <= each.start < run.end)
        remaining_bytes = total_bytes(ahead)
    forecast = progress.forecast(remaining_bytes, volume.now)
    if not obstacle and progress.is_stalled(volume.now):
        obstacle = reason("run-stalled", for_s=STALLED_AFTER_S).why
    left_out: dict[str, Any] = {"left_out": list(run.left_out)} if run.left_out else {}
    return (
        forecast
        | left_out
        | {
            "id": f"{run.id:016x}",
            "kind": run.kind,
            "state": run.state.name.lower(),
            "source": _source(volume, run),
            "heals": run.heals,
            "alone_on": node_names(volume).get(run.alone_id),
            "by": run.by,
            "is_automatic": is_first_verify(volume.record, run),
            "started_s": run.started_s,
            "ended_s": run.ended_s or None,
            "start_bytes": run.start,
            "end_bytes": run.end,
            "done_bytes": done_bytes(run),
            "rate_limit_bytes_per_s": run.rate_bytes_per_s,
            "repaired_bytes": run.repaired_bytes,
            "reason": obstacle if run.state is RunState.RUNNING else run.reason,
        }
    )


def _source(volume: VolumeState, run: VerifyRun) -> str | None:
    return node_names(volume).get(run.source_id)


def _checked_node(volume: VolumeState, run: VerifyRun) -> str:
    """Name the node of a self-check for a sentence. It may have left the volume since."""
    return node_names(volume).get(run.alone_id, "a former node")


def emit_damage(volume: VolumeState, old: Results, new: Results) -> None:
    """Report the damage that was found or healed since `old`. Each node does that."""
    for node_id, name in node_names(volume).items():
        before, now = old.damage_of(node_id), new.damage_of(node_id)
        if now.found_bytes > before.found_bytes:
            volume.emit("DAMAGE_FOUND", damaged_on=name, bytes=now.found_bytes - before.found_bytes)
        if now.healed_bytes > before.healed_bytes:
            healed_bytes = now.healed_bytes - before.healed_bytes
            volume.emit("DAMAGE_HEALED", damaged_on=name, bytes=healed_bytes)
        if now.episodes > before.episodes and now.is_repeated(volume.wall_clock_s):
            volume.emit("DAMAGE_REPEATED", damaged_on=name, episodes=now.episodes)
    lost = _lost(volume, new)
    if total_bytes(lost) > total_bytes(_lost(volume, old)):
        ranges = [_range(each) for each in lost[:STATUS_RANGES]]
        volume.emit("DATA_LOST", bytes=total_bytes(lost), offset=lost[0].start, ranges=ranges)


def emit_changes(volume: VolumeState, old: Results, new: Results) -> None:
    """Report that a run has begun or ended. Each node does that."""
    run = new.run
    if run is None or (old.run and (old.run.id, old.run.state) == (run.id, run.state)):
        return
    summary = _summary(_parts(volume, new))
    left, outcome = run.end - run.cursor, _outcome(volume, new, run)
    manner: dict[str, Any] = {"heals": run.heals, "alone_on": node_names(volume).get(run.alone_id)}
    if run.left_out:
        outcome = reason("left-out", outcome=outcome, nodes=list(run.left_out))
    if run.state is RunState.RUNNING and run.source_id:
        volume.emit("REPAIR_STARTED", source=_source(volume, run), by=run.by, **summary)
    elif run.state is RunState.RUNNING:
        told = reason("heal-started" if run.heals else "VERIFY_STARTED", bytes=left, by=run.by)
        if is_first_verify(volume.record, run):
            told = volume.reason("first-verify-started", bytes=left)
        if run.alone_id:
            told = reason(
                "self-check-started", bytes=left, by=run.by, on=_checked_node(volume, run)
            )
        if run.cursor:
            told = reason("verify-resumed", started=told, offset=run.cursor)
        volume.emit("VERIFY_STARTED", told, offset=run.cursor, bytes=left, by=run.by, **manner)
    elif run.state is RunState.STOPPED:
        volume.emit("VERIFY_STOPPED", kind=run.kind, offset=run.cursor, reason=run.reason)
    elif run.source_id:
        told = reason("repaired", done_bytes=run.repaired_bytes, outcome=outcome)
        told = reason("accepted", outcome=outcome) if run.alone_id else told
        volume.emit("REPAIR_FINISHED", told, repaired_bytes=run.repaired_bytes, **summary)
    else:
        done, healed = done_bytes(run), run.repaired_bytes
        told = reason(
            "self-checked" if run.alone_id else "verified", done_bytes=done, outcome=outcome
        )
        if healed:
            told = reason("healed", done_bytes=done, healed_bytes=healed, outcome=outcome)
        fields = manner | summary
        volume.emit("VERIFY_FINISHED", told, done_bytes=done, healed_bytes=healed, **fields)
    if run.state is not RunState.RUNNING and not run.alone_id:
        emit_differences(volume, new)


def _outcome(volume: VolumeState, results: Results, run: VerifyRun) -> Reason:
    """Say what is left after a run. A self-check speaks only of its own replica."""
    if run.alone_id:
        count_bytes = total_bytes(results.damage_of(run.alone_id).ranges)
        node = _checked_node(volume, run)
        return reason("damaged" if count_bytes else "no-damage", bytes=count_bytes, on=node)
    if not (count_bytes := total_bytes(results.ranges)):
        return volume.reason("no-difference")
    is_lost = count_bytes == total_bytes(_lost(volume, results))
    if is_lost and volume.third is not None:
        return reason("lost-of-three", bytes=count_bytes)
    return reason("lost" if is_lost else "differ", bytes=count_bytes)


def emit_differences(volume: VolumeState, results: Results) -> None:
    """Report that the replicas differ, if they do."""
    if results.differences:
        outcome = volume.reason("differ", bytes=total_bytes(results.differences))
        told = reason("differ-from", outcome=outcome, offset=results.differences[0].start)
        volume.emit("REPLICAS_DIFFER", told, **_summary(_parts(volume, results)))


def emit_full_resync(peer: Peer) -> None:
    """Report what a full resync that has just ended found to differ, if it compared anything."""
    decision, progress, volume = peer.decision, peer.progress, peer.volume
    if decision is None or decision.action not in (Action.FULL_SOURCE, Action.FULL_TARGET):
        return
    if not progress.compared_bytes:
        return
    target = peer.name if decision.action is Action.FULL_SOURCE else volume.node
    differing_bytes = progress.differing_bytes
    uncompared_bytes = max(0, volume.size_bytes - progress.compared_bytes)
    told = reason("compared-equal")
    if differing_bytes:
        offset = progress.differences[0].start
        told = reason("compared", bytes=differing_bytes, offset=offset, target=target)
    if uncompared_bytes:
        told = reason("partly-compared", found=told, bytes=uncompared_bytes)
    fields: dict[str, Any] = {
        "differing_bytes": differing_bytes,
        "ranges": [_range(each) for each in progress.differences[:STATUS_RANGES]],
    }
    volume.emit(
        "FULL_RESYNC_COMPARED", told, target=target, uncompared_bytes=uncompared_bytes, **fields
    )
