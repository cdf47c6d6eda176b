"""A backing and its undo area in one folder, as a worker has them."""

from __future__ import annotations

from pathlib import Path

from repl.store.backing import Backing
from repl.store.undo import UndoArea
from repl.undo.file import State, folder_of, path_of, versions_in
from repl.undo.version import Version

BLOCK = 4096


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
