"""Silent damage on both nodes, and a heal that the round's faults interrupt.

The damage lies in blocks that no client writes, and each block keeps one good replica. A verify
lists it before the first fault, because a crash drops the digests under the write intents. Before
that, a client reads damage that is not listed.
"""

from __future__ import annotations

import json
import os
import random
from collections import Counter

from tests.e2e.snapshots import steps
from tests.support.daemon import Json, Node, wait_for
from tests.torture.plan import KEEP_DIGESTS, RoundPlan
from tests.torture.rules import HINDERED, VOLUME, WELL_DEADLINE_S, TortureFailed
from tests.torture.scene import BLOCK_BYTES, COLD, Scene

#: At this rate, the heal lasts about as long as the faults take to begin.
HEAL_RATE = "96KiB/s"
DIFFERENT = 10


class Rot:
    """The damage of one round."""

    def __init__(self, scene: Scene, plan: RoundPlan) -> None:
        self._scene = scene
        self._plan = plan
        chance = random.Random(f"{scene.ledger.seed}/{plan.number}/rot")
        self._written = chance.sample(COLD, 4)
        #: By block: the node that is damaged there.
        self._victims = {
            block: chance.choice(scene.pair.nodes) for block in chance.sample(COLD, plan.rotten)
        }

    def begin(self) -> None:
        """Damage a pair that is well, have that named, and start a slow heal."""
        scene, ledger = self._scene, self._scene.ledger
        with steps.connected(scene.primary) as handle:
            for block in self._written:
                version = ledger.begin(block)
                handle.pwrite(ledger.payload(version), block * BLOCK_BYTES)
                ledger.acknowledge(version)
            handle.flush()
        self._expect(self._verify(), {}, "before any damage")
        self._read_unlisted_damage()
        for block, node in self._victims.items():
            _damage(node, block)
            scene.snapshots.rotten.add((node.name, block * BLOCK_BYTES))
        self._expect(self._verify(), self._victims, "after the damage")
        self._verify("--heal", "--rate", HEAL_RATE, "--background")

    def _read_unlisted_damage(self) -> None:
        """Beside the other clients' writes, a read must heal what no verify has found."""
        primary = self._scene.primary
        with steps.connected(primary) as handle:
            for block in self._written:
                before = handle.pread(BLOCK_BYTES, block * BLOCK_BYTES)
                _damage(primary, block)
                if handle.pread(BLOCK_BYTES, block * BLOCK_BYTES) != before:
                    raise TortureFailed(f"a client reads the damage in block {block}")

    def judge(self) -> Counter[str]:
        """Heal what is left, once the faults have ended. The scene's judge checks the content."""
        left = self._verify("--heal", "--rate", "1G")
        may_lack_proof = any(strike.kind not in KEEP_DIGESTS for strike in self._plan.strikes)
        unproven = left.keys() & self._victims.keys() if may_lack_proof else set()
        self._expect(left, dict.fromkeys(unproven), "after the heal")
        for block in unproven:
            good = self._scene.pair.other(self._victims[block])
            self._verify("--repair", "--from", good.name, "--confirm", VOLUME, only=block)
        return Counter({"healed": len(self._victims) - len(left), "unproven": len(left)})

    def _expect(
        self, found: dict[int, str | None], victims: dict[int, Node | None], when: str
    ) -> None:
        expected = {block: node and node.name for block, node in victims.items()}
        if found != expected:
            raise TortureFailed(f"{when}, a verify accuses {found} and not {expected}")

    def _verify(self, *options: str, only: int | None = None) -> dict[int, str | None]:
        """Return, for each block that the command lists, the damaged node, "both" or None."""
        blocks = COLD if only is None else range(only, only + 1)
        limits = f"--offset={blocks.start * BLOCK_BYTES}", f"--length={len(blocks) * BLOCK_BYTES}"

        def result() -> Json | None:
            done = self._scene.primary.ctl("--json", "verify", VOLUME, *limits, *options)
            if done.returncode not in (0, DIFFERENT, *HINDERED):
                raise RuntimeError(f"verify {options}: {done.stdout}{done.stderr}")
            assert done.returncode not in HINDERED, done.stdout
            found = json.loads(done.stdout)
            # Without the peer, the command checks only one replica.
            is_done = found["complete"] or "--background" in options
            return found if is_done and not found["run"]["alone_on"] else None

        return {
            offset // BLOCK_BYTES: "both" if each["lost"] else each["damaged_on"]
            for each in wait_for(result, WELL_DEADLINE_S, f"verify {options} ends")["ranges"]
            for offset in range(each["offset"], each["offset"] + each["length"], BLOCK_BYTES)
        }


def _damage(node: Node, block: int) -> None:
    with node.backing().open("r+b", buffering=0) as image:
        os.pwrite(image.fileno(), b"rotten", block * BLOCK_BYTES + block % 512)
        os.fsync(image.fileno())
