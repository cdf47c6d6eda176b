"""A backing and its undo area in one folder, as a worker has them."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from repl.disk.replica.backing import Backing
from repl.disk.replica.undo import UndoArea
from repl.disk.undo.file import State, folder_of, path_of, versions_in
from repl.disk.undo.version import Version
from tests.support.released import RELEASE_0_2, released_tree

BLOCK = 4096
_RELEASED_WORKER = """
import sys
from repl.store.backing import Backing
from repl.store.undo import UndoArea
from repl.undo.file import FORMAT_VERSION

assert FORMAT_VERSION == 1
backing = Backing.open(sys.argv[1], "r0")
area = UndoArea(sys.argv[2], backing, 1, trusted=True)
area.bytes_max = 1 << 30
if not area.describe():
    area.begin("repair")
for line in sys.stdin:
    offset, length = map(int, line.split())
    backing.pwrite(b"r" * length, offset)
    print(flush=True)
"""


class Replica:
    """The folder's `r0.img`, and `state/undo/r0`."""

    def __init__(self, root: Path, bytes_max: int = 1 << 30) -> None:
        self.root, self.image, self.bytes_max = root, root / "r0.img", bytes_max
        self.folder = folder_of(str(root / "state"), "r0")
        self.backing: Backing
        self.area: UndoArea
        self._is_open = False

    @classmethod
    def make(cls, root: Path, content: bytes, bytes_max: int = 1 << 30) -> Replica:
        (root / "state").mkdir(parents=True)
        (root / "r0.img").write_bytes(content)
        return cls(root, bytes_max)

    def open(self, node_id: int = 1, *, trusted: bool = True) -> None:
        self.close()
        self.backing = Backing.open(str(self.image), "r0")
        self._is_open = True
        self.area = UndoArea(self.folder, self.backing, node_id, trusted=trusted)
        self.area.bytes_max = self.bytes_max

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self.backing.close()

    @contextlib.contextmanager
    def opened_by_release(self) -> Iterator[Callable[[int, int], None]]:
        """Let release 0.2.0 begin a version, unless there is one. Yield a function that writes."""
        with subprocess.Popen(
            [sys.executable, "-c", _RELEASED_WORKER, str(self.image), self.folder],
            cwd=released_tree(RELEASE_0_2),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as worker:

            def write(offset: int, length: int) -> None:
                assert worker.stdout is not None
                print(offset, length, file=worker.stdin, flush=True)
                assert worker.stdout.readline()

            yield write
        assert worker.returncode == 0

    @property
    def file(self) -> Path:
        """The file of version 1."""
        return Path(path_of(self.folder, 1, self.states[1]))

    @property
    def states(self) -> dict[int, State]:
        return versions_in(self.folder)

    def version(self, number: int = 1) -> Version:
        state = self.states[number]
        backing = str(self.image) if state is State.WHOLE else None
        return Version(path_of(self.folder, number, state), backing)

    def assert_gives_back(self, content: bytes, number: int = 1) -> None:
        """Check that all that the version gives is from `content`; if whole, all of it."""
        version = self.version(number)
        for start, end in [(0, len(content))] if version.is_whole else version.saved_ranges():
            assert version.read(start, end - start) == content[start:end], (self.root, start)
