"""A disk that fails when it is told to: one folder shown through FUSE, with errors put in between.

    with FailingDisk.make(folder) as disk:
        ... use files below disk.mount ...
        disk.fail("write")          # from now on EIO for each write
        disk.fail("read", range(0, 1 << 20))
        disk.slow_down("sync", 1.5)
        disk.heal()

The filesystem is a process of its own, `failing_filesystem.py`. It keeps nothing back: what was
written is in the shown folder, and in the page cache there, until a test says that the machine has
lost its power.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from tests.support.daemon import ROOT, wait_for

KINDS = ("read", "write", "sync")


class FailingDisk:
    """A mounted folder and the ways in which it fails. Made by `make`."""

    def __init__(self, folder: Path) -> None:
        self.shown, self.mount, self._faults = (
            folder / name for name in ("shown", "mount", "faults")
        )
        for path in (self.shown, self.mount, self._faults):
            path.mkdir()
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-m",
                "tests.support.failing_filesystem",
                *map(str, (self.shown, self.mount, self._faults)),
            ],
            stdin=subprocess.DEVNULL,
            cwd=ROOT,
            start_new_session=True,
        )

    @classmethod
    @contextlib.contextmanager
    def make(cls, folder: Path) -> Iterator[Self]:
        """Mount an empty disk below `folder`; take it down at the end, whoever still uses it."""
        folder.mkdir(exist_ok=True)
        disk = cls(folder)
        try:
            wait_for(lambda: os.path.ismount(disk.mount), what="the failing disk is mounted")
            yield disk
        finally:
            disk._take_down()

    def fail(self, kind: str, where: range | None = None) -> None:
        """Let calls of this kind fail with EIO: all, or those that touch these bytes of a file."""
        assert kind in KINDS, kind
        self._set_fault(kind, "" if where is None else f"{where.start} {where.stop}")

    def fail_once(self, kind: str, error: int, where: range = range(1 << 62)) -> None:
        """Let the next such call that touches these bytes fail. With 0, a read ends short."""
        assert kind in KINDS, kind
        self._set_fault(f"once-{kind}", f"{where.start} {where.stop} {error}")

    def will_fail_once(self, kind: str) -> bool:
        """Return whether no call has met the fault of `fail_once` yet."""
        return (self._faults / f"once-{kind}").exists()

    def slow_down(self, kind: str, delay_s: float) -> None:
        """Let each call of this kind take so long. They queue, as for the one arm of a disk."""
        assert kind in KINDS, kind
        self._set_fault(f"slow-{kind}", str(delay_s))

    def _set_fault(self, name: str, text: str) -> None:
        # Renamed into place, so that the filesystem never reads half of it.
        (self._faults / ".new").write_text(text)
        (self._faults / ".new").rename(self._faults / name)

    def spoil(self, where: range) -> None:
        """Make these bytes of a file a bad sector: reads fail until one write covers them all."""
        (self._faults / "bad").mkdir(exist_ok=True)
        (self._faults / "bad" / f"{where.start} {where.stop}").touch()

    @property
    def bad_sectors(self) -> int:
        """How many spoiled ranges no write has covered yet."""
        return len(list(self._faults.glob("bad/*")))

    def heal(self) -> None:
        """Let all calls succeed again, at full speed."""
        for kind in KINDS:
            (self._faults / kind).unlink(missing_ok=True)
            (self._faults / f"slow-{kind}").unlink(missing_ok=True)
            (self._faults / f"once-{kind}").unlink(missing_ok=True)

    def hang(self) -> None:
        """Answer nothing until `resume`."""
        os.kill(self._process.pid, signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self._process.pid, signal.SIGCONT)

    def hold(self, kind: str) -> None:
        """Take calls of this kind and end none before `release`. Whoever made one waits in the
        kernel, where no signal ends it."""
        assert kind in KINDS, kind
        (self._faults / f"held-{kind}").unlink(missing_ok=True)  # of an earlier hold
        (self._faults / f"hold-{kind}").touch()

    def is_holding(self, kind: str) -> bool:
        """Return whether a call of this kind has been held since `hold`."""
        return (self._faults / f"held-{kind}").exists()

    def wait_held(self, kind: str) -> None:
        wait_for(lambda: self.is_holding(kind), what=f"a {kind} is held")

    def pass_held(self, kind: str) -> None:
        """Carry out the calls of this kind that are held now, and hold the later ones."""
        with (self._faults / f"hold-{kind}").open("a") as hold:
            hold.write(".")

    def release(self) -> None:
        """Carry out whatever was held."""
        for kind in KINDS:
            (self._faults / f"hold-{kind}").unlink(missing_ok=True)

    def remember_syncs(self) -> None:
        """From now on know what is durable, which `lose_power` needs."""
        (self._faults / "durable").mkdir()

    def lose_power(self) -> None:
        """Put every file back to what it was at its last sync; nobody may use the disk now."""
        for image in (self._faults / "durable").iterdir():
            with (self.shown / image.name).open("r+b") as file:
                file.write(image.read_bytes())

    def _take_down(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            self.resume()
        self.release()
        self.heal()
        # Lazily: a process that died a moment ago may still hold a file.
        subprocess.run(["fusermount3", "-u", "-z", str(self.mount)], check=False)
        # It would end by itself, but not as long as a mount namespace that another test has made
        # meanwhile holds a copy of the mount.
        self._process.kill()
        self._process.wait()
