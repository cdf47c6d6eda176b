"""The monitor's part of a grow: enlarge the device, then the filesystem that is mounted on it.

Both steps do nothing if they are done, so a repeated request finishes an interrupted one.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from shlex import quote
from typing import Any, Final

from repl.attach.growth_request import GROW_UNMOUNTED, not_grown
from repl.attach.host import stack
from repl.attach.host.host import Host
from repl.attach.host.mounts import Mount
from repl.attach.host.processes import has_capability
from repl.messages.errors import ReplError
from repl.messages.steps import Advice, Step

#: The kernel may apply a device's new size a moment after the call.
SIZE_TIMEOUT_S: Final = 5.0
POLL_PAUSE_S: Final = 0.01
_CAP_SYS_RESOURCE: Final = 24
_CHECK_MOUNT: Final = "check that the filesystem is mounted for writing, and see dmesg"

_log = logging.getLogger("repl.attach")


class DeviceGrowth:
    """Serves the requests of `grow_attachment` for one device, one at a time.

    `enlarge` gives the device a larger size, and raises OSError, or BlockingIOError if it is only
    delayed. `why_frozen` says why its I/O is blocked, or returns "".
    """

    def __init__(
        self,
        volume: str,
        device: Path,
        host: Host,
        enlarge: Callable[[int], Awaitable[None]],
        why_frozen: Callable[[], str],
    ) -> None:
        self._volume = volume
        self._device = device
        self._host = host
        self._enlarge = enlarge
        self._why_frozen = why_frozen
        self._one_at_a_time = asyncio.Lock()

    async def serve(self, path: Path) -> asyncio.AbstractServer:
        """Listen on `path`. Raises OSError."""
        return await asyncio.start_unix_server(self._on_client, path)

    async def _on_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, KeyError):
            size_bytes = int(json.loads(await reader.readline())["size_bytes"])
            reply: dict[str, Any]
            try:
                async with self._one_at_a_time:
                    reply = {"text": await self._grow(size_bytes)}
                _log.info("%s has grown: %s", self._volume, reply["text"])
            except ReplError as error:
                _log.warning("%s %s.", error.what, error.why)
                reply = {"error": error.to_json()}
            writer.write(json.dumps(reply).encode() + b"\n")
            await writer.drain()

    async def _grow(self, size_bytes: int) -> str:
        volume, device = self._volume, self._device
        if reason := self._why_frozen():
            why = f"{device} is frozen: {reason}"
            raise not_grown(volume, size_bytes, why, f"replctl status {volume}")
        try:
            if stack.size_bytes(device) < size_bytes:
                await self._enlarge(size_bytes)
            async with asyncio.timeout(SIZE_TIMEOUT_S):
                while stack.size_bytes(device) < size_bytes:
                    await asyncio.sleep(POLL_PAUSE_S)
        except BlockingIOError as error:
            why = f"{device} cannot grow yet: {error.strerror}"
            raise not_grown(volume, size_bytes, why, f"replctl status {volume}") from error
        except OSError as error:
            why = f"the kernel does not enlarge {device}: {error.strerror or 'it kept its size'}"
            remedy = "unmount and detach the volume, and mount it"
            raise not_grown(volume, size_bytes, why, remedy) from error
        return await asyncio.to_thread(self._grow_content, size_bytes)

    def _grow_content(self, size_bytes: int) -> str:
        device, table = str(self._device), self._host.mounts()
        bottom, *above = stack.layers(device, table)
        mount = next((each for each in table if bottom.carries(each)), None)
        if mount is None and above:
            names = ", ".join(layer.shown for layer in above)
            return f"{device} has the new size. Grow what is on it with its own tools: {names}."
        if mount is None:
            return f"{device} has the new size. No filesystem is mounted on it."
        command = _grow_command(device, mount)
        if not command:
            return f"{device} has the new size. Grow the {mount.kind} on it with its own tool."
        try:
            ran = self._host.run(*command)
        except ReplError as missing:
            why = f"{command[0]} is not installed"
            raise not_grown(self._volume, size_bytes, why, missing.advice) from missing
        if ran.status:
            complaint = _complaint(ran.lines)
            why = f"{device} has the new size, but {command[0]} failed: {complaint}"
            error = not_grown(self._volume, size_bytes, why, _CHECK_MOUNT)
            if command[0] == "resize2fs" and not has_capability(_CAP_SYS_RESOURCE):
                error.why += (
                    ". Growing a mounted ext4 needs CAP_SYS_RESOURCE, which is missing here"
                )
                error.advice = Advice(
                    Step(
                        GROW_UNMOUNTED,
                        f"replctl umount {quote(mount.point)} && "
                        f"D=$(replctl attach {self._volume}) && e2fsck -f -p $D && resize2fs $D && "
                        f"replctl mount {self._volume} {quote(mount.point)}",
                    )
                )
            raise error
        # Make the filesystem's new size durable, so that a failover keeps it.
        self._host.run("sync", "--file-system", "--", mount.point)
        return f"{device} and the {mount.kind} filesystem on {mount.point} have the new size."


def _grow_command(device: str, mount: Mount) -> tuple[str, ...]:
    if mount.kind == "xfs":
        return ("xfs_growfs", "-d", mount.point)
    return ("resize2fs", device) if mount.kind in ("ext3", "ext4") else ()


def _complaint(lines: list[str]) -> str:
    """Return a tool's error message. Both tools print their own name before it."""
    named = [line for line in lines if line.startswith(("resize2fs:", "xfs_growfs:"))]
    return (named or lines or ["no message"])[-1]
