"""Asking a volume's monitor to grow its device and filesystem, over the socket in its folder.

The request and the reply are one line of JSON each. A monitor outlives an upgrade, so neither may
lose a key: `{"size_bytes": N}`, and `{"text": SENTENCES}` or `{"error": ERROR}`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from pathlib import Path
from typing import Final

from repl.attach.registry import Folder, Phase
from repl.messages.errors import ReplError, from_json
from repl.messages.steps import Advice, Step, Steps

#: Begins the advice for an ext4 that cannot grow while it is mounted.
GROW_UNMOUNTED: Final = "grow it unmounted"
#: How long a grow waits to learn whether a detach keeps the device.
ATTEMPT_TIMEOUT_S: Final = 15.0
POLL_PAUSE_S: Final = 0.05


async def grow_attachment(run: Path, volume: str, size_bytes: int) -> str:
    """Grow the volume's device and filesystem on this node. Raises ReplError.

    Returns what was done and what is left to the operator; "" if this user sees no attachment.
    """
    folder = Folder(run, volume)
    try:
        async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
            while folder.is_attempting_detach():
                await asyncio.sleep(POLL_PAUSE_S)
    except TimeoutError:
        why = "its device is being detached, and stays if a process has it open"
        raise not_grown(volume, size_bytes, why, "wait until that has ended") from None
    record = folder.load()
    if record is None or record.phase is Phase.ENDING or not record.guardian.alive:
        return ""
    try:
        reader, writer = await asyncio.open_unix_connection(folder.growth_socket)
        with contextlib.closing(writer):
            writer.write(json.dumps({"size_bytes": size_bytes}).encode() + b"\n")
            reply = json.loads(await reader.readline())
    except FileNotFoundError:
        why = "the volume is being attached, or was attached by a version that cannot grow a device"
        raise not_grown(volume, size_bytes, why, "unmount and detach it, and mount it") from None
    except (OSError, ValueError):
        why = f"the monitor of {record.device} has ended"
        raise not_grown(volume, size_bytes, why, "mount the volume again") from None
    if "error" in reply:
        raise from_json(reply["error"])
    return str(reply["text"])


def not_grown(volume: str, size_bytes: int, why: str, remedy: Steps) -> ReplError:
    """Return the error for a device or filesystem that keeps its size although the volume grew."""
    return ReplError(
        f"Growing {volume} to {size_bytes} bytes is not finished.",
        why,
        Advice(remedy, Step("then repeat", f"replctl volume grow {volume} {size_bytes}")),
        code="GROW_INCOMPLETE",
    )
