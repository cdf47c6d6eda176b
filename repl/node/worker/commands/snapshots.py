"""The worker's part of `replctl snapshot`."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any, Final

from repl.api import standby
from repl.api.binding import require_meant_part
from repl.api.commands import (
    ROLLBACK_TICKET,
    JsonObject,
    SnapshotDelete,
    SnapshotExport,
    SnapshotHold,
    SnapshotList,
    SnapshotRelease,
    SnapshotRollback,
    SnapshotSeed,
)
from repl.core import actions
from repl.core.model.bitmap import Bitmap
from repl.core.model.snapshot_index import BACKUP, RESTORED, Snapshot
from repl.core.model.verdict import Verdict, refused
from repl.disk.replica.snapshots import reading
from repl.messages.errors import Refused
from repl.messages.wording.reasons import reason
from repl.node.worker import restore_export
from repl.node.worker.commands.call import FOLLOW_S, Call, handles, require_granted, retry
from repl.node.worker.snapshot_exports import older_bookmarks
from repl.node.worker.volume import LongAction, resolve

#: How long a listing waits for the sizes, and any command for the area to be loaded.
SIZES_S: Final = 20.0
LOADING_S: Final = 5.0


async def _settled(call: Call) -> None:
    """Wait until a worker that has just started or connected knows both nodes' snapshots.

    Raises Refused while it does not even know its own, or callers would take it to have none.
    """
    snapshots = call.volume.snapshots

    async def attempt() -> Verdict | None:
        return None if snapshots.is_known else refused("VOLUME_BUSY", "")

    await retry(attempt, timeout_s=LOADING_S)
    what = f"The snapshots of {call.served.name} are not known yet"
    require_granted(what, snapshots.may_list())


def _is_served(call: Call, name: str) -> bool:
    """Return whether the volume is a standby whose clients read the snapshot of that name."""
    snapshots = call.volume.snapshots
    if (found := snapshots.find(name)) is not None and found.kind != RESTORED:
        return False
    followed = standby.decode(snapshots.standby)
    return followed is not None and name == standby.snapshot_name(followed["backup"])


async def _await_served(call: Call, name: str) -> None:
    """Wait for a standby's new snapshot. An update takes it only after its generation names it."""
    snapshots = call.volume.snapshots

    async def attempt() -> Verdict | None:
        found = snapshots.find(name)
        is_held = found is not None and snapshots.index.find(found.id) is not None
        return None if is_held or not _is_served(call, name) else refused("VOLUME_BUSY", "")

    await retry(attempt, timeout_s=LOADING_S)


@handles(SnapshotList)
async def list_snapshots(call: Call, _command: SnapshotList) -> JsonObject:
    await _settled(call)
    unwritten_since = await _unwritten_since(call)
    snapshots, jobs = call.volume.snapshots, call.data_path.snapshot_jobs
    measured: asyncio.Future[dict[int, Any] | None] = asyncio.get_running_loop().create_future()
    if jobs.area is not None and not snapshots.is_area_stuck:
        jobs.read_threads.run(reading.space, jobs.area, done=partial(take_result, measured))
        await asyncio.wait([measured], timeout=SIZES_S)
    sizes = (measured.done() and measured.result()) or {}
    unknown = {"used_bytes": None, "freed_bytes": None}
    marks = (each.snapshot for each in snapshots.index.bookmarks)
    named = sorted((each for each in marks if each.name), key=lambda each: each.rank)
    # A name that several bookmarks have stands for the last, so it is listed in that one's place.
    last_of_name = {each.name: each for each in named}
    distinct = sorted(last_of_name.values(), key=lambda each: each.rank)
    return {
        "volume": call.served.name,
        "node": call.served.node,
        "volume_id": f"{call.volume.record.volume_id:016x}",
        "summary": snapshots.status(),
        "snapshots": [
            each | sizes.get(int(each["id"], 16), unknown) for each in snapshots.listing()
        ],
        "bookmarks": {each.name: f"{each.id:016x}" for each in distinct},
        "restored": [f"{each.id:016x}" for each in named if each.kind == RESTORED],
        "deleted": [f"{each:016x}" for each in snapshots.deleted_ids()],
        "unwritten_since": unwritten_since,
        "replaceable_bytes": snapshots.replaceable_bytes,
        "read_on": [node for node, ids in snapshots.in_use_by_node().items() if ids],
    }


async def _unwritten_since(call: Call) -> str:
    """Return the last restore's bookmark if the data has surely not changed since, or else ""."""
    snapshots, jobs = call.volume.snapshots, call.data_path.snapshot_jobs
    bookmarks = snapshots.index.bookmarks
    restored = [each.snapshot for each in bookmarks if each.snapshot.kind == RESTORED]
    if not restored or snapshots.has_changes or jobs.area is None or snapshots.is_area_stuck:
        return ""
    last = max(restored, key=lambda each: each.rank)
    newest = next((each.snapshot for each in bookmarks if not each.base), None)
    if newest is None:
        return ""
    found: asyncio.Future[Bitmap | None] = asyncio.get_running_loop().create_future()
    done = partial(take_result, found)
    jobs.read_threads.run(reading.changes, jobs.area, last.id, newest.id, done=done)
    await asyncio.wait([found], timeout=LOADING_S)
    between = found.result() if found.done() else None
    return last.name if between is not None and not between.count else ""


def take_result(future: asyncio.Future[Any], result: object, error: Exception | None) -> None:
    """Give a future a thread's result, which is None after an OSError."""
    if error is not None and not isinstance(error, OSError):
        raise error
    resolve(future, result)


@handles(SnapshotExport)
async def describe_export(call: Call, command: SnapshotExport) -> JsonObject:
    if restore_export.is_expected(call.data_path, command.name):
        size_bytes = call.volume.size_bytes
        return {
            "id": None,
            "size_bytes": size_bytes,
            "older": [],
            "doubted": False,
            "suspect": False,
            "kind": "",
        }
    await _settled(call)
    await _await_served(call, command.name)
    snapshots, names = call.volume.snapshots, {"volume": call.served.name, "name": command.name}
    what = f"Cannot serve {call.served.name}@{command.name} on {call.served.node}"
    if (snapshot := snapshots.find(command.name)) is None:
        return require_granted(
            what, refused("NO_SUCH_SNAPSHOT", reason("no-such-snapshot", **names))
        )
    # A newcomer may have zeroes for lost blocks, and nothing that tells them from data.
    if snapshots.index.find(snapshot.id) is None or call.volume.record.fresh:
        cause = reason("snapshot-not-there", lacking=call.served.node, **names)
        return require_granted(what, refused("SNAPSHOT_NOT_HELD", cause))
    is_suspect = snapshots.is_suspect(snapshot.id)
    if is_suspect and snapshot.kind == BACKUP:
        # Only its backup reads it, and that asks for the holes on connections of their own.
        cause = reason("snapshot-suspect", holder=call.served.node, **names)
        return require_granted(what, refused("SNAPSHOT_FAILED", cause))
    older = older_bookmarks(snapshots.index, snapshot)
    return {
        "id": f"{snapshot.id:016x}",
        "size_bytes": snapshot.size_bytes,
        "older": list(older),
        "doubted": snapshot.id in snapshots.index.doubted,
        "suspect": is_suspect,
        "kind": snapshot.kind,
    }


@handles(SnapshotSeed)
async def make_seed(call: Call, command: SnapshotSeed) -> JsonObject:
    if command.cancels:
        await call.served.require_seeds().cancel(command.backing)
        return {"done": False, "percent": 0}
    await _settled(call)
    build = await call.served.require_seeds().follow(command, FOLLOW_S)
    return {"done": build.task.done(), "percent": build.percent}


@handles(SnapshotHold)
async def hold(call: Call, command: SnapshotHold) -> JsonObject:
    action = actions.TakeSnapshot(command.name, command.kind, waits=True, dry_run=command.dry_run)
    verdict = await retry(lambda: call.ask(action))
    return require_granted(f"Cannot take a snapshot of {call.served.name}", verdict)


@handles(SnapshotRelease)
async def release(call: Call, command: SnapshotRelease) -> JsonObject:
    verdict = await call.ask(actions.ReleaseSnapshot(command.name, command.cancels))
    result = require_granted(f"Cannot take a snapshot of {call.served.name}", verdict)
    # By now, the name may find another snapshot, which a returning replica has brought.
    return result | {"id": "" if command.cancels else f"{verdict.snapshot_id:016x}"}


def _require_meant(
    call: Call, command: SnapshotDelete | SnapshotRollback, target: Snapshot | None
) -> None:
    """Raise NoSuchThing if the name has passed from the caller's snapshot to another one."""
    if command.meant and target is not None:
        subject, listing = f"Snapshot {command.name}", f"replctl snapshot list {call.served.name}"
        require_meant_part(command.meant, f"{target.id:016x}", subject, listing)


@handles(SnapshotDelete)
async def delete(call: Call, command: SnapshotDelete) -> JsonObject:
    # An update may replace it.
    if _is_served(call, command.name) and not call.volume.snapshots.restore_id:
        raise Refused(
            f"Cannot delete {command.name}.",
            f"the standby {call.served.name} is served from it",
            f"it goes with the next backup, or with:  replctl backup activate {call.served.name}",
            code="SNAPSHOT_IN_USE",
        )

    async def attempt() -> Verdict:
        _require_meant(call, command, call.volume.snapshots.find_to_delete(command.name))
        return await call.ask(actions.DeleteSnapshot(command.name))

    # A client that has just disconnected may not have been noticed yet, here or on the peer.
    is_transient = {"VOLUME_BUSY", "SNAPSHOT_IN_USE"}.__contains__
    verdict = await retry(attempt, is_transient=is_transient)
    return require_granted(f"Cannot delete that snapshot of {call.served.name}", verdict)


def require_no_clients(call: Call, what: str) -> None:
    """Raise Refused if the volume is served to a client, whose data must not change under it."""
    served, names = call.served, call.served.client_names()
    if served.forwarding is not None and served.forwarding.backend.gateway.peer_clients:
        names.append("clients of the other node")
    if (holder := call.volume.record.hold.node) and not names:
        names.append(f"a device on {holder}")
    if names and call.volume.serving:
        raise Refused(
            f"{what}.",
            f"its data would change under its clients: {', '.join(names[:8])}",
            "stop them, and repeat the command",
            code="ROLLBACK_CLIENTS",
        )


@handles(SnapshotRollback)
async def roll_back(call: Call, command: SnapshotRollback) -> JsonObject:
    served, what = call.served, f"Cannot roll {call.served.name} back"
    undo_name = time.strftime("before-rollback-%Y%m%d-%H%M%S", time.gmtime())
    action = actions.RollBack(command.name, command.abandon, undo_name)
    _require_meant(call, command, call.volume.snapshots.find(command.name))
    if command.dry_run:
        rehearsal = actions.RehearseRollBack(action)
        result = require_granted(what, await retry(lambda: call.ask(rehearsal)))
        # Last, because a caller that is about to stop the clients takes this refusal for a yes.
        require_no_clients(call, what)
        return result
    if command.only_waits:
        job = _rollback_of(call, command.name)
        served.unclaimed_rollbacks.discard(job.key)
        return await _follow_rollback(call, job, what)
    is_unclaimed = action in served.unclaimed_rollbacks
    if action not in served.jobs:
        require_no_clients(call, what)
    served.unclaimed_rollbacks.discard(action)
    if is_unclaimed and action not in served.jobs:
        raise Refused(
            f"{what}.",
            "the same rollback has ended earlier, and its caller may still be waiting for it",
            "repeat the command only if you want to undo the writes since then too",
            code="SNAPSHOT_FAILED",
        )
    job = call.begin(action, action)
    # This may be a new request, for which the earlier success is no longer true.
    is_outdated = call.is_outdated(job)
    result = await _follow_rollback(call, job, what)
    if is_outdated:
        raise Refused(
            f"{what}.",
            "the same rollback has just ended, and the volume was written since",
            "repeat the command only if you want to undo those writes too",
            code="SNAPSHOT_FAILED",
        )
    if not result["done"]:
        served.unclaimed_rollbacks.add(action)
    return result


def _rollback_of(call: Call, ticket: str) -> LongAction:
    """Return the rollback that has given a ticket out. Raises Refused."""
    for job in call.served.rollbacks:
        if ticket == ROLLBACK_TICKET + job.id:
            return job
    raise Refused(
        f"It is not known whether the rollback of {call.served.name} has ended.",
        "the volume was restarted, or another node is primary now",
        f"look for ROLLBACK_FINISHED:  replctl events {call.served.name}",
        code="ROLLBACK_UNFINISHED",
    )


async def _follow_rollback(call: Call, job: LongAction, what: str) -> JsonObject:
    served = call.served
    verdict = await call.follow(job)
    if verdict is None:
        if job not in served.rollbacks:
            served.rollbacks.append(job)
        return {
            "done": False,
            "undo": "",
            "reason": "",
            "rollback": call.volume.snapshots.status()["rollback"],
            "ticket": ROLLBACK_TICKET + job.id,
        }
    if verdict.code == "ROLLBACK_UNFINISHED":
        what = f"The rollback of {served.name} has not ended"
    require_granted(what, verdict)
    undo = verdict.cause.fields["undo"]
    remark = verdict.reason if undo else ""
    return {"done": True, "undo": undo, "reason": remark, "rollback": None, "ticket": ""}
