"""An import, a clone and an export beside the faults of a round in the torture of a cluster.

Each command may fail or be killed. One that reports success must have the exact data, and a volume
that admits a client must have it too. So must each of its replicas, because those of a clone are
built apart.
"""

from __future__ import annotations

import contextlib
import gzip
import random
import subprocess
import time
from collections import Counter
from pathlib import Path

from tests.support.daemon import wait_for
from tests.support.images import MIB, content_of, make_image, slow_command
from tests.support.listing import DEADLINE_S, ctl, listed, wait_healthy
from tests.support.nodes import Nodes

#: The share of the rounds with images.
SHARE = 0.4
IMPORTED, CLONED, EARLIER = "imported", "cloned", "earlier"


class ImageRound:
    """The commands of one round. Their draws have a random stream of their own."""

    def __init__(self, nodes: Nodes, dice: random.Random, done: Counter[str]) -> None:
        self._nodes = nodes
        self._dice = dice
        self._done = done
        self._data = dice.randbytes(3 * MIB) + bytes(MIB)
        self._made: list[str] = []
        #: Whether the imported volume may have changed since its import.
        self._is_overwritten = False

    def play(self) -> None:
        """Import an image, and then clone and export that volume."""
        folder = self._nodes.folder
        image_format = self._dice.choice(["raw", "qcow2", "vmdk", "vdi"])
        image = make_image(folder / "image", self._data, image_format)
        if self._dice.random() < 0.3:
            image.write_bytes(gzip.compress(image.read_bytes(), 1))
        replicas = f"replicas={self._dice.choice([2, 3])}"
        if not self._give("create", IMPORTED, f"--from={image}", replicas, "--timeout=15"):
            return
        self._made.append(IMPORTED)
        if self._give("clone", IMPORTED, CLONED, "--timeout=15"):
            self._made.append(CLONED)
        exported = folder / "exported"
        exported.unlink(missing_ok=True)
        is_exported = self._give("export", IMPORTED, str(exported), f"--format={image_format}")
        if is_exported or exported.exists():
            assert content_of(exported, image_format) == self._data
        self._clone_a_snapshot()

    def _clone_a_snapshot(self) -> None:
        """Take a snapshot, and clone it while a client overwrites and trims its volume."""
        if not self._give("snapshot", "create", IMPORTED, "then"):
            return
        self._is_overwritten = True
        changes = ["write 0 64k", "discard 1M 512k", "sleep 1000", "write 2M 1M", "write 3M 4k"]
        writers = [
            subprocess.Popen(
                ["timeout", "20", "qemu-io", "-f", "raw", node.uri(IMPORTED)]
                + [word for change in changes for word in ("-c", change)],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            for node in self._nodes  # only the primary admits its writer
        ]
        if self._give("clone", f"{IMPORTED}@then", EARLIER, "--timeout=15"):
            self._made.append(EARLIER)
        for writer in writers:
            writer.wait()

    def _give(self, *words: str) -> bool:
        """Run a command on any node, and sometimes kill it. Return whether it has succeeded."""
        node = self._dice.choice(self._nodes.all)
        lasts_s = self._dice.uniform(1, 6) if self._dice.random() < 0.2 else DEADLINE_S
        time.sleep(self._dice.uniform(0, 1))
        with slow_command(node, *words, rate="2M") as process:
            with contextlib.suppress(subprocess.TimeoutExpired):
                _said, errors = process.communicate(timeout=lasts_s)
                assert "Traceback" not in errors, errors
            is_done = process.returncode == 0
        print(f"  {node.name}: {' '.join(words)}: {process.returncode}", flush=True)
        self._done[f"{words[0]} of an image"] += is_done
        return is_done

    def judge_and_delete(self) -> None:
        """Check the volumes once the faults have ended, and delete them."""
        alpha = self._nodes.all[0]
        for name in (EARLIER, CLONED, IMPORTED):
            volume = listed(alpha, name)
            assert volume or name not in self._made, f"{name} was created, and is gone"
            is_served = name in self._made or (volume and not volume["is_creating"])
            if is_served and not (name == IMPORTED and self._is_overwritten):
                wait_for(lambda name=name: self._has_data(name), deadline_s=DEADLINE_S)
            wait_for(lambda name=name: self._delete(name), deadline_s=DEADLINE_S)

    def _has_data(self, name: str) -> bool:
        volume = wait_healthy(self._nodes.all[0], name)
        primary = self._nodes[volume["primary"]]
        try:
            data = content_of(primary.uri(name), "raw")
        except subprocess.CalledProcessError:  # its primary has just changed
            return False
        if data != self._data:
            raise RuntimeError(f"{name} is served, and differs from its image")
        replicas = volume["replicas"]["in_sync"] if volume["replicas"] else volume["nodes"]
        for node in replicas:
            with contextlib.suppress(FileNotFoundError):  # it has just been replaced
                if Path(volume["backings"][node]).read_bytes() != self._data:
                    raise RuntimeError(f"the replica of {name} on {node} differs from its image")
        return True

    def _delete(self, name: str) -> bool:
        alpha = self._nodes.all[0]
        return not listed(alpha, name) or bool(
            ctl(alpha, "delete", name, "--purge", "--confirm", name)
        )
