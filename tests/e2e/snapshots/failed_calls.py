"""A program that fails each system call of a worker's start and of its snapshot jobs in turn.

    python -m tests.e2e.snapshots.failed_calls FOLDER ERRNO PART PARTS

Each trial is a forked process with a real `ServedVolume` on the same prepared replica. A second
process then opens what the first has left. The program prints a JSON object with the number of
trials, the number in which the call was reached, and each thing that was not whole.
"""

import asyncio
import contextlib
import errno
import hashlib
import json
import os
import random
import shutil
import socket
import struct
import sys
import threading
import traceback
from functools import partial
from pathlib import Path

from nbdserver import protocol
from nbdserver.connection import Connection
from nbdserver.export import ExportInfo
from nbdserver.terms import ReplyStyle, Terms
from repl.core import actions
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.outbox import Commit
from repl.core.model.verify_jobs import StoreDigests
from repl.core.model.verify_results import Results
from repl.core.verify.orders import VerifyOrder
from repl.disk.replica import digests
from repl.disk.replica.metadata.commit import OPENING_COMMIT
from repl.disk.replica.open import open_replica
from repl.disk.replica.snapshots import reading
from repl.node.worker import volume as worker_volume
from repl.node.worker.datapath.lane.event_loop import new_watched_loop
from repl.node.worker.volume import ServedVolume
from repl.node.worker_settings import WorkerSettings
from tests.nbdserver.raw_client import LoopClient
from tests.node.worker.test_volume import SIZE_BYTES, settings
from tests.support.failing_calls import SYNCS, FailingCalls
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE
PIECE_BYTES = 64 << 10
EXIT_CRASHED = 70
#: The events that say that something was lost, or turned off.
LOSSES = {
    *("SNAPSHOTS_LOST", "SNAPSHOT_GIVEN_UP", "SNAPSHOT_DAMAGED", "DISK_FAILED"),
    *("DIGESTS_DROPPED", "UNDO_PARTIAL", "UNDO_NOT_KEPT", "METADATA_DAMAGED", "BACKING_DOUBTED"),
}
#: What `Worker.describe` must find after any trial, beside the snapshots and the data.
KEPT = ("has_changes", "is_trusted", "has_undo", "has_results", "digests_id")


def content_after(*numbers):
    """Return the volume's content after these writes, each of which overlaps the one before."""
    content = bytearray(SIZE_BYTES)
    for number in numbers:
        offset, data = piece(number)
        content[offset : offset + len(data)] = data
    return content


def piece(number):
    return number * PIECE_BYTES // 2, random.Random(number).randbytes(PIECE_BYTES)


def digest(content):
    return hashlib.sha256(content).hexdigest()


#: What each snapshot must hold, if it exists.
CONTENTS = {
    "one": digest(content_after(0)),
    "two": digest(content_after(0, 1)),
    "three": digest(content_after(0, 1, 2)),
    "four": digest(content_after(0, 1, 2, 3, 4)),
    "before-rollback": digest(content_after(0, 1, 2, 3, 4, 5)),
}


class Worker:
    """A volume without a peer, in this process."""

    def __init__(self, folder, report):
        message = settings(folder)
        message["volume"]["cache"] = "direct"
        self.folder = folder
        self.report = report
        self.served = ServedVolume(
            asyncio.get_running_loop(),
            WorkerSettings.from_message(message),
            on_change=lambda: None,
            on_event=lambda note: report(event=note.code),
            on_watch_fd=lambda _fd: report(is_watched=True),
            on_fatal=lambda _why: os._exit(EXIT_CRASHED),
        )

    @property
    def engine(self):
        return self.served.require_open()

    async def until(self, holds):
        async with asyncio.timeout(DEADLINE_S):
            while True:
                self.served.poll()
                if holds():
                    return
                await asyncio.sleep(0.002)

    async def start(self):
        self.served.open()
        self.served.poll()  # it tries again after a shortage
        if not self.served.is_open:
            self.report(problem=self.served.status()["problem"]["code"])
            os._exit(0)
        await self.until(lambda: self.engine.volume.snapshots.is_known)

    async def do(self, action):
        """Run an action. An operator would repeat one that is refused."""
        async with asyncio.timeout(DEADLINE_S):
            while not self.engine.volume.failed:
                answered = asyncio.get_running_loop().create_future()
                self.engine.command(action, answered.set_result)
                if (verdict := await answered).ok:
                    return
                self.report(refusal=verdict.reason)
                if verdict.code in ("NO_SUCH_SNAPSHOT", "SNAPSHOT_EXISTS"):
                    break
                await asyncio.sleep(0.01)
        os._exit(0)

    async def write(self, number):
        """Write through a client, which connects once more if it loses its connection."""
        if not (await self._is_written(number) or await self._is_written(number)):
            os._exit(0)
        await self.until(lambda: not self.served.client_names())

    async def _is_written(self, number):
        offset, data = piece(number)
        ours, theirs = socket.socketpair()
        export = ExportInfo("r0", SIZE_BYTES)
        terms = Terms(ReplyStyle.SIMPLE, {})
        loop = asyncio.get_running_loop()
        self.engine.clients.add(Connection(loop, ours, export, self.engine.clients, terms=terms))
        client = LoopClient(theirs)
        command = protocol.NBD_CMD_FLAG_FUA, protocol.NBD_CMD_WRITE
        header = struct.pack(">IHHQQI", protocol.NBD_REQUEST_MAGIC, *command, 1, offset, len(data))
        with contextlib.closing(client), contextlib.suppress(ConnectionError):
            await client.send(header + data)
            return (await client.receive(16))[4:8] == bytes(4)
        return False

    async def verify(self):
        await self.do(actions.StartVerify(VerifyOrder(is_alone=True)))
        volume = self.engine.volume
        await self.until(lambda: volume.verification.results.running is None or volume.failed)

    def describe(self):
        engine = self.engine
        volume = engine.volume
        area = engine.snapshot_jobs.area
        listed = volume.snapshots.index.snapshots
        marks = [each.snapshot.id for each in volume.snapshots.index.bookmarks]
        self.report(
            snapshots={e.name: digest(reading.read(area, e.id, 0, SIZE_BYTES)) for e in listed},
            data=digest((self.folder / "r0.img").read_bytes()),
            has_changes=bool(marks) and reading.changes(area, marks[0], marks[-1]) is not None,
            is_trusted=not volume.record.everything_suspect,
            has_undo=engine.files.undo.has_whole_version,
            has_results=volume.verification.results != Results(),
            digests_id=volume.record.digests_id,
        )

    def describe_features(self):
        engine = self.engine
        marker = engine.files.backing._checks._marker
        features = engine.cache, engine.disk.engine, engine.fallback, str(engine.lane.unavailable)
        self.report(features=[*features, marker is not None])


async def prepare(worker):
    """Make a replica with three snapshots, an undo version, digests and verify results."""
    await worker.start()
    await worker.do(actions.Promote(PromoteRequest(lose_data=True)))
    for number, name in enumerate(("one", "two", "three")):
        await worker.write(number)
        await worker.do(actions.TakeSnapshot(name))
    await worker.write(3)
    files = worker.engine.files
    files.undo.begin("full-resync")
    await worker.verify()
    await worker.served.stop()
    # A replica stores digests only with its peer's agreement, so this makes a file without any.
    state_dir = str(worker.folder)
    files = open_replica(state_dir, "r0", 0, files.backing.path, (), worker_volume.random_id)
    record = files.record.with_digests(files.record.digests_id, 1)
    digests.in_state_dir(state_dir, "r0").store(StoreDigests(0, record.digests_id, 1, {}, []))
    files.commit(Commit(OPENING_COMMIT, record), idle=True)


async def work(worker):
    """Start, and run each kind of snapshot job that needs no peer."""
    await worker.start()
    worker.report(has_started=True)
    if not worker.engine.volume.is_primary:
        await worker.do(actions.Promote(PromoteRequest(lose_data=True)))
    await worker.write(4)
    await worker.do(actions.TakeSnapshot("four"))
    await worker.write(5)
    await worker.do(actions.DeleteSnapshot("two"))
    await worker.until(lambda: not worker.engine.volume.snapshots.keeper.holdings.has_work)
    await worker.do(actions.RollBack("three"))
    await worker.verify()
    worker.describe_features()
    await worker.served.stop()
    worker.report(has_ended=True)


async def inspect(worker):
    await worker.start()
    worker.describe()


def run(scenario, folder, prepare_calls=lambda _report: None):
    """Run a scenario in a new process. Return its reports, as a list of values for each key."""
    ours, theirs = os.pipe()
    if not (pid := os.fork()):
        _run_here(scenario, folder, prepare_calls, partial(os.write, theirs))
    os.close(theirs)
    reports = {}
    with open(ours) as lines:
        for line in lines:
            for key, value in json.loads(line).items():
                reports.setdefault(key, []).append(value)
    return reports | {"status": os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])}


def _run_here(scenario, folder, prepare_calls, send):
    def report(**fields):
        send(json.dumps(fields).encode() + b"\n")

    def crash(error):
        """End like a worker after an unexpected exception."""
        report(crash="".join(traceback.format_exception(error)[-3:]))
        os._exit(EXIT_CRASHED)

    async def main():
        await scenario(Worker(folder, report))

    try:
        loop = new_watched_loop()
        loop.set_exception_handler(lambda _loop, context: crash(context.get("exception")))
        threading.excepthook = lambda failure: crash(failure.exc_value)
        prepare_calls(report)
        loop.run_until_complete(main())
    except BaseException as error:  # the parent judges it
        crash(error)
    os._exit(0)


def restore(folder, template):
    """Bring the prepared files back. The backing keeps its inode."""
    for entry in folder.iterdir():
        if entry.is_dir():
            shutil.rmtree(entry)
    for entry in template.iterdir():
        if entry.is_dir():
            shutil.copytree(entry, folder / entry.name)
        else:
            shutil.copyfile(entry, folder / entry.name)


def faults_of(place, trial, after, normal):
    """Yield what is wrong after a call has failed. `normal` is the outcome without a failure."""
    if "sync_repeated" in trial:
        yield "a failed sync was repeated"
    if "snapshots" not in after:
        yield f"the replica does not open again: {after}"
        return
    (snapshots,) = after["snapshots"]
    if wrong := [name for name, found in snapshots.items() if found != CONTENTS[name]]:
        yield f"these snapshots have wrong bytes: {wrong}"
    if place.split()[0] in SYNCS:
        return
    if losses := LOSSES.intersection(trial.get("event", []) + after.get("event", [])):
        yield f"these events were emitted: {sorted(losses)}"
    # A worker that ends is started again, and that costs nothing but time.
    has_crashed = trial["status"] == EXIT_CRASHED and "TimeoutError" not in str(trial.get("crash"))
    keys = [*KEPT]
    if has_crashed:
        if lost := {"one", "three"} - snapshots.keys():
            yield f"these snapshots are gone: {lost}"
    elif "has_ended" not in trial:
        yield f"the work did not end: {trial}"
    else:
        keys += ["snapshots", "data"]
        if (trial["features"], "is_watched" in trial) != (normal["features"], True):
            yield f"a feature is off: {trial['features']}"
    if changed := {key: after[key] for key in keys if after[key] != normal[key]}:
        yield f"this differs: {changed}"


def main(base, name, part, parts):
    worker_volume.SHORTAGE_RETRY_S = 0.0
    folder = base / "node"
    template = base / "template"
    folder.mkdir()
    prepared = run(prepare, folder)
    assert prepared["status"] == 0, prepared
    shutil.copytree(folder, template)
    normal = run(work, folder, partial(FailingCalls, None, 0))
    normal |= run(inspect, folder)
    assert "has_ended" in normal and normal["data"] == [CONTENTS["three"]], normal
    assert all(normal[key][0] for key in KEPT)
    places = normal["place"][part::parts]
    outcome = {"trials": len(places), "struck": 0, "crashes": {}, "faults": []}
    for place in places:
        restore(folder, template)
        trial = run(work, folder, partial(FailingCalls, place, getattr(errno, name)))
        outcome["struck"] += "has_struck" in trial
        if trial["status"]:
            outcome["crashes"][place] = trial.get("crash")
        found = faults_of(place, trial, run(inspect, folder), normal)
        outcome["faults"] += [f"{place}: {each}" for each in found]
    print(json.dumps(outcome, indent=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
