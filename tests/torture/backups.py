"""The torture's backups: `replctl backup create` and `prune` beside the faults, and their judge.

A command that fails or is killed may have published its backup all the same. That backup must be
right, like any other.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import Future
from pathlib import Path
from typing import Final

from repl.backup.restoring.restore import restore
from repl.backup.store.directory import UNFINISHED, Directory
from repl.backup.store.keys import make_key, read_key
from repl.backup.store.store import BACKUPS, Store
from repl.backup.upkeep.check import check
from repl.backup.upkeep.prune import prune
from tests.e2e.snapshots import steps
from tests.support.daemon import Json, Node
from tests.support.ledger import LedgerViolated
from tests.support.pair import Pair
from tests.torture.book import Book
from tests.torture.plan import Job
from tests.torture.rules import HINDERED, VOLUME, WELL_DEADLINE_S, TortureFailed
from tests.torture.snapshots import Snapshots, in_background

#: Small, so that an increment takes some chunks and pages from its base.
CHUNK_BYTES, PAGE_NAMES = 64 << 10, 8
#: So many backups outlive a verdict. A prune beside the faults keeps only the newest.
KEPT = 3
#: At this rate, a backup lasts long enough to meet a fault.
RATE: Final = "8MiB/s"
LOOK_PAUSE_S = 0.002
_PROGRESS: Final = re.compile(rf"^{VOLUME}  ", re.MULTILINE)


def _runs_no_backup(volume: Json) -> bool:
    return not (volume["backup"] or {}).get("running")


class Backups:
    """The backups of the scene's volume, in a directory that no fault reaches."""

    def __init__(self, pair: Pair, book: Book, snapshots: Snapshots) -> None:
        self._pair = pair
        self._book = book
        self._snapshots = snapshots
        self.folder = pair.folder / "backups"
        self.folder.mkdir()
        make_key(key_file := self.folder / "key")
        backend = Directory(self.folder / "store")
        self._store = Store.init(backend, read_key(key_file), CHUNK_BYTES, PAGE_NAMES)
        self._where = (backend.location, "--key-file", str(key_file))
        self.counts: Counter[str] = Counter()
        #: By id: what a confirmed backup may hold, or what it held when it was first restored.
        self._expected: dict[str, Book | bytes] = {}
        #: What each command may have published without saying so.
        self._unconfirmed: list[Book] = []
        self._is_pruned = False
        self._commands: list[Future[None]] = []
        self._processes: list[subprocess.Popen[bytes]] = []

    # -- commands --------------------------------------------------------------------------------

    def start(self, job: Job, node: Node) -> None:
        """Give a command beside the faults."""
        give = self._prune if job.is_prune else self._create
        self._commands.append(in_background(lambda: give(node, job.killed_after_s)))

    def await_commands(self) -> None:
        """Wait for the commands of `start`, and raise what they have failed with."""
        while self._commands:
            self._commands.pop().result(WELL_DEADLINE_S)

    def close(self) -> None:
        """Kill the commands that still run."""
        for process in self._processes.copy():
            process.kill()
            process.wait()

    def _create(self, node: Node, killed_after_s: float | None) -> None:
        window = self._book.open_window()
        whole_command = self._book.open_window()
        words = ("create", VOLUME, *self._where, "--rate", RATE)
        reply = self._run(node, words, killed_after_s, window)
        self._book.close_window(whole_command)
        self._unconfirmed.append(window)
        if reply is None:
            self._unconfirmed.append(whole_command)
            return  # its window stays open, because the secondary may have yet to cut the snapshot
        if error := reply.get("error"):
            if error["exit_status"] not in HINDERED and error["code"] != "SNAPSHOT_FAILED":
                raise TortureFailed(f"backup create on {node.name}: {error}")
            print(f"  backup create on {node.name}: {error['code']}: {error['why']}", flush=True)
            self.counts["hindered"] += 1
        else:
            self._book.close_window(window)
            # If its peer fails after some progress, the node begins again with a later snapshot.
            may_have_repeated = reply["node"] == node.name
            self._expected[reply["id"]] = whole_command if may_have_repeated else window
            self.counts["made"] += 1

    def _prune(self, node: Node, killed_after_s: float | None) -> None:
        self._is_pruned = True
        if reply := self._run(node, ("prune", *self._where, "--keep-last", "1"), killed_after_s):
            if "error" in reply:
                raise TortureFailed(f"backup prune: {reply['error']}")
            self.counts["prunes"] += 1

    def _run(
        self,
        node: Node,
        words: tuple[str, ...],
        killed_after_s: float | None = None,
        window: Book | None = None,
    ) -> Json | None:
        """Return the reply of `replctl backup`, or None if the command was killed.

        The window closes as soon as the command shows progress, because its snapshot is cut then.
        """
        replctl = (sys.executable, "-m", "repl.cli.main", "--socket", str(node.control), "--json")
        unfinished = Path(self._store.location, UNFINISHED)
        written_ns, begun_s = unfinished.stat().st_mtime_ns, None
        with tempfile.TemporaryDirectory(dir=self.folder) as folder:
            out, err = Path(folder, "out"), Path(folder, "err")
            with out.open("w") as stdout, err.open("w") as stderr:
                process = subprocess.Popen(
                    [*replctl, "backup", *words], stdout=stdout, stderr=stderr, cwd=node.root
                )
            self._processes.append(process)
            ends_s = time.monotonic() + 2 * WELL_DEADLINE_S
            while process.poll() is None:
                if (now_s := time.monotonic()) > ends_s:
                    raise TortureFailed(f"backup {words[0]} on {node.name} does not end")
                if window is not None and _PROGRESS.search(err.read_text()):
                    self._book.close_window(window)
                    window = None
                if begun_s is None and unfinished.stat().st_mtime_ns != written_ns:
                    begun_s = now_s
                if begun_s and killed_after_s and now_s > begun_s + killed_after_s:
                    process.kill()
                time.sleep(LOOK_PAUSE_S)
            self._processes.remove(process)
            if process.returncode < 0 and killed_after_s:
                if window is not None:
                    print(f"  backup create on {node.name}: killed before any progress", flush=True)
                self.counts[f"{words[0]}s killed"] += 1
                return None
            if not out.read_text():
                raise TortureFailed(f"backup {words[0]} on {node.name}: {err.read_text()}")
            return json.loads(out.read_text())

    # -- the judge -------------------------------------------------------------------------------

    def judge(self, primary: Node, node: Node) -> None:
        """Check the store of a pair that is well and has no writer. Raises an AssertionError.

        `node` makes an increment, and its peer a full backup. They delete each snapshot that a
        killed backup has left, so the judge of the snapshots comes afterwards.
        """
        # A secondary goes on for some seconds with the backup of a command that has gone.
        for each in self._pair.nodes:
            each.wait_volume(_runs_no_backup, "runs no backup", VOLUME, WELL_DEADLINE_S)
        for window in self._unconfirmed:
            self._book.close_window(window)
        self._judge_published()
        if (found := check(self._store, read_data=True)).damaged_objects:
            raise TortureFailed(f"the store is damaged: {found}")
        self._snapshots.wait_on_both()
        volume = steps.read(primary, VOLUME)
        increment = self._back_up_calmly(node, volume)
        self.counts["increments"] += increment["base"] is not None
        # So the full backup has the same base, and tests the other node's change map.
        self._store.delete([f"{BACKUPS}/{increment['id']}"])
        full = self._back_up_calmly(self._pair.other(node), volume, "--full")
        if full["missed_chunks"]:
            raise TortureFailed(f"a change map has missed chunks: {full}")
        self._expected[full["id"]] = volume
        unwanted = sorted(self._expected)[:-KEPT]
        prune(self._store, unwanted, alone=True)
        for backup_id in unwanted:
            del self._expected[backup_id]

    def _judge_published(self) -> None:
        published = {key.partition("/")[2] for key in self._store.records(BACKUPS)}
        known = sorted(published.union(self._expected))
        if gone := set(known[-1:] if self._is_pruned else known) - published:
            raise TortureFailed(f"the backups {sorted(gone)} are gone")
        self._expected = {each: self._judge_content(each) for each in sorted(published)}
        self._unconfirmed, self._is_pruned = [], False

    def _judge_content(self, backup_id: str) -> bytes:
        """Return what a backup holds, if it may hold that."""
        content, expected = self._restored(backup_id), self._expected.get(backup_id)
        if isinstance(expected, bytes):
            self._compare(backup_id, content, expected)
        elif expected is not None:
            expected.judge_content(content, f"backup {backup_id}")
        else:
            objections = []
            for window in self._unconfirmed:
                try:
                    window.judge_content(content, f"backup {backup_id}")
                except LedgerViolated as violation:
                    objections.append(str(violation))
                else:
                    return content
            raise TortureFailed(f"no command accounts for the content of {backup_id}: {objections}")
        return content

    def _back_up_calmly(self, node: Node, volume: bytes, *options: str) -> Json:
        reply = self._run(node, ("create", VOLUME, *self._where, *options))
        if reply is None or "error" in reply:
            raise TortureFailed(f"{node.name} is well, and makes no backup: {reply}")
        self._compare(reply["id"], self._restored(reply["id"]), volume)
        return reply

    def _compare(self, backup_id: str, content: bytes, expected: bytes) -> None:
        if blocks := self._snapshots.differences(content, expected):
            raise TortureFailed(f"backup {backup_id} differs in blocks {blocks[:20]}")

    def _restored(self, backup_id: str) -> bytes:
        image = self.folder / "image"
        restore(self._store, self._store.manifest(backup_id), image)
        content = image.read_bytes()
        image.unlink()
        self.counts["restored"] += 1
        return content
