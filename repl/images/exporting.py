"""Write a snapshot, or a volume as it is at one instant, to a new image file."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from repl.api.client import Client
from repl.api.images import FORMATS
from repl.api.snapshots import SnapshotTicket, find_to_read
from repl.attach.client.connect import NoConnection, connected
from repl.attach.daemon_volumes import DaemonVolumes
from repl.attach.links import ADMISSION_S, linked
from repl.attach.snapshots import require_local_copy
from repl.backup.observer import Observer
from repl.images import formats, qemu_img, temporary
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step, Steps
from repl.system.files import name_new_file, opened, opened_folder

_ADVICE_BY_ERRNO: Final[dict[int | None, str]] = {
    errno.EEXIST: "choose another name, or remove that file",
    errno.ENOENT: "create that directory, or name another",
    errno.EACCES: "name a directory in which this user may write",
}


def format_for(path: Path) -> str:
    """Return the format that a file's name asks for. Raises UsageError."""
    suffix = path.suffix.removeprefix(".").lower()
    if suffix in FORMATS:
        return suffix
    # A raw image under such a name would mislead its next reader.
    if formats.by_name(path.name) not in ("", "raw"):
        raise UsageError(
            one_line(f"{path} is not written."),
            f"its name asks for the format {suffix}, which is not one of {', '.join(FORMATS)}",
            "choose another name, or name the format with --format",
        )
    return "raw"


@dataclass(frozen=True, slots=True)
class Export:
    """One run of `replctl export`. `path` is absolute."""

    client: Client
    volume: str
    path: Path
    format: str
    observer: Observer

    def run(self, snapshot: str) -> dict[str, Any]:
        """Export a snapshot, or with "" the present data. Return the JSON, or raise ReplError."""
        qemu_img.program()
        try:
            self._refuse_special_file()
            with _new_file(self.path) as partial, self._snapshot(snapshot) as found:
                self._convert(found, partial)
            used_bytes = self.path.stat().st_blocks * 512
        except OSError as error:
            advice = _ADVICE_BY_ERRNO.get(error.errno, "check that disk and its free space:  df -h")
            raise self._failure(str(error.strerror), advice) from error
        return {
            "volume": self.volume,
            "snapshot": snapshot or None,
            "file": str(self.path),
            "format": self.format,
            "size_bytes": found["size_bytes"],
            "used_bytes": used_bytes,
        }

    def _refuse_special_file(self) -> None:
        """Refuse a name that the user must not remove, such as a device's or /dev/stdout."""
        if os.path.lexists(self.path) and not stat.S_ISREG(os.lstat(self.path).st_mode):
            why = "it exists and is no regular file. An export writes only to a new file"
            raise self._failure(why, "name a new file, and copy the image from there")

    @contextlib.contextmanager
    def _snapshot(self, name: str) -> Iterator[dict[str, Any]]:
        """Yield a snapshot's entry in the listing. Without a name, take a temporary one."""
        with contextlib.ExitStack() as stack:
            if not name:
                name = temporary.new_name(self.client, self.volume, "export")
                stack.callback(temporary.delete, self.client, self.volume, name)
                temporary.take(self.client, self.volume, name, self.observer)
            yield find_to_read(self.client, self.volume, name, self.observer.warn)

    def _convert(self, snapshot: dict[str, Any], target: Path) -> None:
        size_bytes = snapshot["size_bytes"]
        label = one_line(f"{self.volume}: exporting to {self.path.name}")
        try:
            with self._connection(snapshot) as sock, self.observer.running(label) as progress:
                source = qemu_img.nbd_options(sock, f"{self.volume}@{snapshot['name']}")
                qemu_img.convert(
                    ["--image-opts", source, "-O", self.format, str(target)],
                    [sock.fileno()],
                    lambda done: progress(int(size_bytes * done / 100), size_bytes),
                )
        except NoConnection as error:
            advice: Steps = (
                f"see which nodes have its snapshots:  replctl snapshot list {self.volume}"
            )
            raise self._failure(f"no node serves the snapshot ({error})", advice) from error
        except qemu_img.Failed as failure:
            advice = Advice(
                Step("check the free space there, and the volume", f"replctl events {self.volume}"),
                "then repeat the command",
            )
            raise self._failure(str(failure), advice) from None

    @contextlib.contextmanager
    def _connection(self, snapshot: dict[str, Any]) -> Iterator[socket.socket]:
        """Yield a socket that leads to this very snapshot. It keeps the snapshot from deletion."""
        name = snapshot["name"]
        if "cluster" in self.client.status():
            ticket = str(SnapshotTicket(name, snapshot["id"]))
            with linked(self.client, self.volume, snapshot["nodes"], ticket) as sock:
                yield sock
            return
        require_local_copy(self.client, self.volume, name)
        try:
            sock = connected(DaemonVolumes(self.client).address(self.volume), ADMISSION_S)
        except OSError as error:
            raise NoConnection(str(error)) from error
        with sock:
            yield sock
        # NBD knows a snapshot only by its name, which another one may have taken.
        if require_local_copy(self.client, self.volume, name)["id"] != snapshot["id"]:
            raise self._failure(f"another snapshot is called {name} now", "repeat the command")

    def _failure(self, why: str, advice: Steps) -> ReplError:
        what = one_line(f"{self.volume} is not exported to {self.path}.")
        return Refused(what, one_line(why), advice, code="EXPORT_FAILED")


@contextlib.contextmanager
def _new_file(path: Path) -> Iterator[Path]:
    """Yield an empty file, which becomes `path` once it is whole and durable. Raises OSError.

    It has its final name from the start, in a directory of its own, because a VMDK records it.
    """
    if os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, "it exists, and is not overwritten")
    with tempfile.TemporaryDirectory(".partial", "export-", path.parent) as folder:
        partial = Path(folder, path.name)
        partial.touch(0o600)
        # A descriptor from before the writes is told of every error in their writeback.
        with opened(partial, os.O_WRONLY) as descriptor:
            yield partial
            os.fsync(descriptor)
        if not name_new_file(partial, path):
            raise FileExistsError(errno.EEXIST, "it was created meanwhile")
    with opened_folder(path.parent) as descriptor:
        os.fsync(descriptor)
