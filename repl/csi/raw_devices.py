"""The raw devices that pods have got for a volume, from its stage to its unstage.

kubelet holds each one open through a loop device on a bind mount. A force-detach removes that
mount, and kubelet then no longer finds its loop device. While a pod may run, that one must stay:
it keeps the dead device's number, which the pod knows, from going to another volume.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
from pathlib import Path

from repl.attach.drivers import loop_device
from repl.attach.host import stack
from repl.attach.registry import FOLDER_MODE, Record


class RawDevices:
    """One file in `RUN/published/VOL` for each pair of a target and a device."""

    def __init__(self, run: Path, volume: str) -> None:
        self._folder = run / "published" / volume

    def note(self, target: str, record: Record) -> None:
        """Remember a device, before it is bound. Raises OSError."""
        self._folder.mkdir(FOLDER_MODE, parents=True, exist_ok=True)
        new = self._folder / "new"
        new.write_text(json.dumps({"device": record.device, "mark": record.mark}))
        new.rename(self._folder / f"{_digest(target)}-{_digest(record.mark)}")

    def has_target(self, target: str) -> bool:
        """Return whether a device of this volume was bound there."""
        return any(self._folder.glob(f"{_digest(target)}-*"))

    def free(self) -> None:
        """Remove the loop devices that kubelet has lost, and forget all. No pod may be left."""
        for path in self._folder.glob("*-*"):
            noted = json.loads(path.read_bytes())
            device = noted["device"]
            with contextlib.suppress(FileNotFoundError):
                # A dead device of the kernel's nbd driver has no mark, and no size.
                if loop_device.binding_of(device) == noted["mark"] or not stack.size_bytes(device):
                    loop_device.clear_orphans_on(device)
        shutil.rmtree(self._folder, ignore_errors=True)


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:32]
