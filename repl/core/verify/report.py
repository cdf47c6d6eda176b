"""The findings of a comparison as events and as a part of the status."""

from __future__ import annotations

from typing import Any

from repl.core.handshake.decision import Action
from repl.core.model.differences import Differences, total_bytes
from repl.core.model.findings import Findings, Run, RunState
from repl.core.model.progress import STALLED_AFTER_S, Progress
from repl.core.state.volume_state import Peer, VolumeState
from repl.wording.reasons import reason

#: The most ranges in the status and in an event.
STATUS_RANGES = 8


def done_bytes(run: Run) -> int:
    """Return the bytes that a verify has compared, or that a repair has copied."""
    return run.repaired_bytes if run.source_id else run.cursor - run.start


def status(
    volume: VolumeState, findings: Findings, progress: Progress, obstacle: str, ranges_max: int
) -> dict[str, Any]:
    """Return the `verify` object of the status. `obstacle` is why no run could go on now."""
    return _summary(findings.differences, ranges_max) | {
        "verified_s": findings.verified_s or None,
        "run": findings.run and _run_status(volume, findings, progress, obstacle),
    }


def _summary(differences: Differences, ranges_max: int = STATUS_RANGES) -> dict[str, Any]:
    return {
        "differing_bytes": total_bytes(differences),
        "range_count": len(differences),
        "ranges": [
            {"offset": start, "length": end - start, "differing_bytes": count}
            for start, end, count in differences[:ranges_max]
        ],
    }


def _run_status(
    volume: VolumeState, findings: Findings, progress: Progress, obstacle: str
) -> dict[str, Any]:
    run = findings.run
    assert run is not None
    remaining_bytes = run.end - run.cursor
    if run.source_id:
        ahead = (each for each in findings.differences if run.cursor <= each.start < run.end)
        remaining_bytes = total_bytes(ahead)
    forecast = progress.forecast(remaining_bytes, volume.now)
    if not obstacle and progress.is_stalled(volume.now):
        obstacle = reason("run-stalled", for_s=STALLED_AFTER_S).why
    return forecast | {
        "id": f"{run.id:016x}",
        "kind": run.kind,
        "state": run.state.name.lower(),
        "source": _source(volume, run),
        "by": run.by,
        "started_s": run.started_s,
        "ended_s": run.ended_s or None,
        "start_bytes": run.start,
        "end_bytes": run.end,
        "done_bytes": done_bytes(run),
        "rate_limit_bytes_per_s": run.rate_bytes_per_s,
        "repaired_bytes": run.repaired_bytes,
        "reason": obstacle if run.state is RunState.RUNNING else run.reason,
    }


def _source(volume: VolumeState, run: Run) -> str | None:
    names = {peer.node_id: name for name, peer in volume.peers.items() if peer.node_id}
    return (names | {volume.record.node_id: volume.node}).get(run.source_id)


def emit_changes(volume: VolumeState, old: Findings, new: Findings) -> None:
    """Report that a run has begun or ended. Both nodes do that."""
    run = new.run
    if run is None or (old.run and (old.run.id, old.run.state) == (run.id, run.state)):
        return
    summary = _summary(new.differences)
    differing_bytes, left = summary["differing_bytes"], run.end - run.cursor
    outcome = volume.reason("differ" if differing_bytes else "no-difference", bytes=differing_bytes)
    if run.state is RunState.RUNNING and run.source_id:
        volume.emit("REPAIR_STARTED", source=_source(volume, run), by=run.by, **summary)
    elif run.state is RunState.RUNNING:
        resumed = reason("verify-resumed", offset=run.cursor, bytes=left, by=run.by)
        told = resumed if run.cursor else None
        volume.emit("VERIFY_STARTED", told, offset=run.cursor, bytes=left, by=run.by)
    elif run.state is RunState.STOPPED:
        volume.emit("VERIFY_STOPPED", kind=run.kind, offset=run.cursor, reason=run.reason)
    elif run.source_id:
        told = reason("repaired", done_bytes=run.repaired_bytes, outcome=outcome)
        volume.emit("REPAIR_FINISHED", told, repaired_bytes=run.repaired_bytes, **summary)
    else:
        told = reason("verified", done_bytes=done_bytes(run), outcome=outcome)
        volume.emit("VERIFY_FINISHED", told, done_bytes=done_bytes(run), **summary)
    if differing_bytes and run.state is not RunState.RUNNING:
        told = reason("differ-from", outcome=outcome, offset=new.differences[0].start)
        volume.emit("REPLICAS_DIFFER", told, **summary)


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
        "ranges": _summary(progress.differences)["ranges"],
    }
    volume.emit(
        "FULL_RESYNC_COMPARED", told, target=target, uncompared_bytes=uncompared_bytes, **fields
    )
