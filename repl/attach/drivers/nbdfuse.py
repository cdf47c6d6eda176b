"""The fallback driver, which needs no nbd module: nbdfuse plus a loop device.

nbdfuse exposes the export as a file, and the loop device turns that file into a disk.

Each part cleans up after a kill. The kernel kills nbdfuse when its monitor exits. FUSE's
`auto_unmount` removes the mount when nbdfuse exits for any reason. The loop device is cleared when
the monitor's descriptor and the last mount are gone.

nbdfuse never reconnects: once its connection is lost, every request fails. It therefore connects to
the replay proxy, which closes that connection only when the monitor decides to.

nbdfuse never changes its file's size either. So the proxy offers it `FILE_BYTES`, and a limit on
the loop device gives that the volume's size.
"""

from __future__ import annotations

import contextlib
import errno
import os
import subprocess
import time
from pathlib import Path
from urllib.parse import quote

from nbdserver.linux.process import die_with_parent
from repl.attach.drivers.driver import POLL_PAUSE_S, await_detach
from repl.attach.drivers.loop_device import open_loop, set_limit
from repl.attach.drivers.loop_driver import LEAVE_S, LoopDriver
from repl.attach.host import mounts
from repl.attach.host.host import SEARCH_PATH, Host
from repl.attach.host.processes import ProcessId
from repl.config.kinds import SIZE_BYTES_MAX
from repl.messages.errors import ReplError

START_TIMEOUT_S = 20.0
TOOL_TIMEOUT_S = 5.0
FILE_BYTES = SIZE_BYTES_MAX


class NbdfuseDriver(LoopDriver):
    """The nbdfuse driver. `folder` is the attachment's.

    With `size_bytes` at 0, the device has the size of the file.
    """

    name = "nbdfuse"

    def __init__(
        self, host: Host, folder: Path, mark: str = "", program: ProcessId | None = None
    ) -> None:
        super().__init__(mark, program)
        self._host = host
        self._mount_point = folder / "fuse"
        self._words = folder / "nbdfuse.log"

    def why_unavailable(self) -> str:
        if why := super().why_unavailable():
            return why
        for program in ("nbdfuse", "fusermount3"):
            if not self._host.has(program):
                return f"{program} is not installed"
        return ""

    def _open_loop(self, address: str, export: str) -> tuple[int, str]:
        self._mount_point.mkdir(exist_ok=True)
        file = self._mount_point / export
        self._start(file, _uri(address, export))
        self._wait_for_file(file)
        return open_loop(file, self.size_bytes)

    def _failed(self, volume: str, why: str) -> ReplError:
        return ReplError(
            f"{volume} could not be attached by nbdfuse.",
            why,
            f"check the volume:  replctl status {volume}",
            code="ATTACH_FAILED",
        )

    def enlarge(self, device: Path, size_bytes: int) -> None:
        set_limit(self._loop, size_bytes)

    def detach(self, device: Path) -> None:
        self._flush_and_close()
        if self.owns(device):
            await_detach(
                lambda: self._has_ended() or not self.owns(device),
                f"{device} is still open somewhere",
            )
            # Other users' writes are flushed on close, where errors are not reported.
            if self._has_ended():
                raise OSError(errno.EIO, "nbdfuse ended before the device was closed")
        await_detach(self._unmounted, f"{self._mount_point} is still in use")
        # nbdfuse exits by itself, unless a container has a copy of its mount. Killing it loses
        # nothing, because the device is flushed and gone.
        if self._process is not None:
            try:
                self._process.wait(LEAVE_S)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        self._mount_point.rmdir()

    def force_detach(self, device: Path | None) -> None:
        super().force_detach(device)
        while mounts.at(self._host.mounts(), str(self._mount_point)) is not None:
            if self._host.run(
                "umount", "--lazy", str(self._mount_point), timeout_s=TOOL_TIMEOUT_S
            ).status:
                break
        with contextlib.suppress(OSError):
            self._mount_point.rmdir()

    def _start(self, file: Path, uri: str) -> None:
        with self._words.open("wb") as words:
            self._process = subprocess.Popen(
                ["nbdfuse", "-o", "auto_unmount", str(file), uri],
                stdin=subprocess.DEVNULL,
                stdout=words,
                stderr=words,
                env={**os.environ, "PATH": SEARCH_PATH, "LC_ALL": "C"},
                start_new_session=True,
                preexec_fn=die_with_parent,
            )
        self.program = ProcessId.of(self._process.pid)

    def _wait_for_file(self, file: Path) -> None:
        export, deadline_s = file.name, time.monotonic() + START_TIMEOUT_S
        assert self._process is not None
        while not file.exists():
            if self._process.poll() is not None:
                words = " ".join(self._words.read_text(errors="replace").split())
                raise self._failed(export, f"nbdfuse ended: {words or self._process.returncode}")
            if time.monotonic() > deadline_s:
                raise self._failed(export, f"nbdfuse did not start within {START_TIMEOUT_S:g} s")
            time.sleep(POLL_PAUSE_S)

    def _unmounted(self) -> bool:
        if mounts.at(self._host.mounts(), str(self._mount_point)) is None:
            return True
        # The loop device releases the file shortly after it is cleared. Until then this fails.
        self._host.run("fusermount3", "-u", str(self._mount_point), timeout_s=TOOL_TIMEOUT_S)
        return False


def _uri(address: str, export: str) -> str:
    if address.startswith("/"):
        return f"nbd+unix:///{quote(export)}?socket={quote(address)}"
    return f"nbd://{address}/{quote(export)}"
