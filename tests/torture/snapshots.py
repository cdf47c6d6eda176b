"""The torture's snapshots: the commands that take and delete them, and their judge.

A command that fails beside a fault may have been carried out all the same. Its snapshot may then
exist or not, but one that exists must be right.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from fnmatch import fnmatch
from typing import Any, TypeVar

from repl.api.commands import SnapshotList
from repl.messages.errors import ReplError
from tests.e2e.snapshots import steps
from tests.support.daemon import Node, wait_for
from tests.support.pair import Pair
from tests.torture.book import Book
from tests.torture.rules import HINDERED, VOLUME, WELL_DEADLINE_S, TortureFailed

#: So many snapshots outlive a round, and so many deleted ones stay in the check of change maps.
KEPT, KEPT_DELETED = 3, 2
#: The events with which a node says that it has lost one snapshot, or all.
LOSS_CODES = ("SNAPSHOT_GIVEN_UP", "SNAPSHOTS_LOST", "SNAPSHOT_DAMAGED")
#: How a node says that a snapshot has saved a block which was damaged in the replica.
SAVED_DAMAGE = re.compile(r"the replica was damaged at byte (\d+) when that block was saved")

T = TypeVar("T")


@dataclass
class Expected:
    """What the torture knows of one snapshot."""

    #: What it may hold. None if `content` was known from the start.
    window: Book | None = None
    #: What it held when it was first read, and must hold for ever.
    content: bytes | None = None
    #: Whether it must exist or must be gone. None after a command with an unknown outcome.
    exists: bool | None = None


class Snapshots:
    """The snapshots of the scene's volume."""

    def __init__(self, pair: Pair, book: Book) -> None:
        self._pair = pair
        self._book = book
        #: By name. A pattern stands for a snapshot that was lost before its name was known.
        self.expected: dict[str, Expected] = {}
        #: The nodes whose disks have had a fault since the last verdict.
        self.afflicted: set[str] = set()
        #: The node and the offset of each block that has been damaged since then.
        self.rotten: set[tuple[str, int]] = set()
        self.counts: Counter[str] = Counter()
        self._deleted: dict[str, bytes] = {}
        self._numbers = itertools.count(1)
        self._commands: list[Future[object]] = []
        self._log_read_bytes = {node.name: 0 for node in pair.nodes}

    # -- commands --------------------------------------------------------------------------------

    def create(self, node: Node) -> bool:
        """Try to take a snapshot; return whether the node has said that it is taken."""
        name, window = f"s{next(self._numbers)}", self._book.open_window()
        expected = self.expected[name] = Expected(window)
        with unless_hindered(f"create {name} on {node.name}"):
            steps.create(node, name)
            self._book.close_window(window)
            expected.exists = True
            self.counts["taken"] += 1
        return bool(expected.exists)

    def delete(self, node: Node, name: str) -> None:
        self.expected[name].exists = None
        with unless_hindered(f"delete {name} on {node.name}"):
            steps.delete(node, name)
            self.expected[name].exists = False
            self.counts["deleted"] += 1

    def choose(self, share: float) -> str | None:
        """Return one of the snapshots that must exist, by its place from 0 to 1."""
        names = [name for name, each in self.expected.copy().items() if each.exists]
        return names[int(share * len(names))] if names else None

    def start(self, command: Callable[[], object]) -> None:
        """Give a command beside the faults."""
        self._commands.append(in_background(command))

    def await_commands(self) -> None:
        """Wait for the commands of `start`, and raise what they have failed with."""
        while self._commands:
            self._commands.pop().result(WELL_DEADLINE_S)

    def thin_out(self, node: Node, share: float) -> None:
        """Delete all but `KEPT` snapshots. The next verdict checks the outcome."""
        while sum(bool(each.exists) for each in self.expected.values()) > KEPT:
            name = self.choose(share)
            assert name is not None
            self.delete(node, name)

    # -- the judge -------------------------------------------------------------------------------

    def judge(self) -> None:
        """Check all snapshots of a pair that is well. Raises an AssertionError."""
        self._delete_unverifiable()
        names = self.wait_on_both()
        self._judge_existence(names)
        for node in self._pair.nodes:
            for name in names:
                self._judge_content(node, name)
        self._judge_change_maps(names)

    def _delete_unverifiable(self) -> None:
        """Delete each snapshot whose only copy is suspect, as the status advises."""
        for node in self._pair.nodes:
            for each in steps.run(node, SnapshotList())["snapshots"]:
                if each["nodes"] == each["suspect_on"] == [node.name] and self._lacks(node, each):
                    if node.name not in self.afflicted:
                        raise TortureFailed(f"{each['name']} is suspect on {node.name} unprovoked")
                    self.delete(node, each["name"])
                    self.counts["unverifiable"] += 1

    def _lacks(self, holder: Node, entry: dict[str, Any]) -> bool:
        """Return whether the other node says itself that it has no copy."""
        (other,) = (node for node in self._pair.nodes if node is not holder)
        listed = steps.run(other, SnapshotList())["snapshots"]
        return not any(each["id"] == entry["id"] and other.name in each["nodes"] for each in listed)

    def wait_on_both(self) -> list[str]:
        """Wait until each node holds every snapshot, verified. Return their names, oldest first."""

        def agreed() -> tuple[list[str]]:
            try:
                lists = [steps.run(node, SnapshotList())["snapshots"] for node in self._pair.nodes]
            except ReplError as error:
                raise AssertionError(error.lines()) from error
            here, there = ([(each["name"], each["nodes"]) for each in one] for one in lists)
            assert here == there and all(nodes == steps.BOTH for _, nodes in here), (here, there)
            assert not any(each["suspect_on"] for one in lists for each in one), lists
            return ([name for name, _ in here],)

        return wait_for(agreed, WELL_DEADLINE_S, "both nodes hold every snapshot")[0]

    def _judge_existence(self, names: list[str]) -> None:
        losses = self._stated_losses()
        if unknown := set(names) - set(self.expected):
            raise TortureFailed(f"no command accounts for the snapshots {sorted(unknown)}")
        for name, expected in list(self.expected.items()):
            if expected.window is not None:
                self._book.close_window(expected.window)
            # A node that loses all its snapshots also forgets a deletion that its peer has missed.
            if name in names and expected.exists is False and "" not in losses:
                raise TortureFailed(f"the deleted snapshot {name} is back")
            if name not in names and expected.exists:
                if "" not in losses and not any(fnmatch(lost, name) for lost in losses):
                    raise TortureFailed(f"snapshot {name} is gone, and no node has said why")
                self.counts["lost on both nodes"] += 1
            expected.exists = name in names
            if not expected.exists:
                del self.expected[name]
                if expected.content is not None:
                    self._deleted[name] = expected.content
        self._deleted = dict(list(self._deleted.items())[-KEPT_DELETED:])

    def _stated_losses(self) -> set[str]:
        """Return the names that a node has given up since the last verdict; "" stands for all.

        The snapshots never reach their limit here. So only a fault of its disks excuses a node.
        """
        losses = set()
        for node in self._pair.nodes:
            said = node.log_path.read_bytes()
            new = said[self._log_read_bytes[node.name] :].decode(errors="replace")
            self._log_read_bytes[node.name] = len(said)
            for line in new.splitlines():
                fields = dict(re.findall(r"\b(code|name)=(\S+)", line))
                saved = SAVED_DAMAGE.search(line)
                if saved and (node.name, int(saved[1])) in self.rotten:
                    # A resync has overwritten that block. The peer's copy must replace this one.
                    self.counts["saved damage"] += 1
                elif fields.get("code") in LOSS_CODES:
                    if node.name not in self.afflicted:
                        raise TortureFailed(f"{node.name} has lost a snapshot unprovoked: {line}")
                    losses.add(fields.get("name", ""))
                    self.counts["stated losses"] += 1
        self.afflicted.clear()
        self.rotten.clear()
        return losses

    def _judge_content(self, node: Node, name: str) -> None:
        expected, content = self.expected[name], steps.read(node, f"{VOLUME}@{name}")
        if expected.content is None:
            assert expected.window is not None
            expected.window.judge_content(content, f"snapshot {name} on {node.name}")
            expected.content, expected.window = content, None
        elif blocks := self.differences(content, expected.content):
            raise TortureFailed(f"snapshot {name} on {node.name} differs in blocks {blocks[:20]}")
        self.counts["read"] += 1

    def _judge_change_maps(self, names: list[str]) -> None:
        contents = self._deleted | {name: self.expected[name].content for name in names}
        block_bytes = self._book.block_bytes
        for place, newer in enumerate(names):
            export = f"{VOLUME}@{newer}"
            for older in (*self._deleted, *names[:place]):
                context = f"qemu:dirty-bitmap:{older}"
                changed = self.differences(contents[older], contents[newer])
                for node in self._pair.nodes:
                    # A deleted snapshot may be the newer one, or this node may never have had it.
                    if older in self._deleted and not _is_offered(node, export, context):
                        continue
                    marked = {
                        block
                        for start, end in steps.marked(node, export, context)
                        for block in range(start // block_bytes, end // block_bytes)
                    }
                    if missed := sorted(set(changed) - marked):
                        raise TortureFailed(
                            f"{context} of {export} on {node.name} lacks blocks {missed[:20]}"
                        )
                    self.counts["change maps"] += 1
                    self.counts["of them not full"] += len(marked) < self._book.block_count

    def differences(self, one: bytes, other: bytes) -> list[int]:
        """Return the blocks in which two contents of the volume differ."""
        size = self._book.block_bytes
        starts = range(0, max(len(one), len(other)), size)
        return [at // size for at in starts if one[at : at + size] != other[at : at + size]]


def _is_offered(node: Node, export: str, context: str) -> bool:
    with steps.connected(node, export, [context]) as handle:
        return bool(handle.can_meta_context(context))


@contextlib.contextmanager
def unless_hindered(what: str) -> Iterator[None]:
    """Swallow the errors of a command that a fault can explain, and print them."""
    try:
        yield
    except ReplError as error:
        if error.exit_status not in HINDERED and error.code != "NO_SUCH_SNAPSHOT":
            raise TortureFailed(f"{what}: {error.lines()}") from error
        print(f"  {what}: {error.code}: {error.why}", flush=True)


def in_background(work: Callable[[], T]) -> Future[T]:
    """Run `work` in a thread that does not keep a failed run from ending."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # the future carries it to the round
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
