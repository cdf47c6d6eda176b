"""A volume whose replicas begin as seeds: its creation under faults, and the checkers of that."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core import actions, status
from repl.core.model.coverage import EXTENT_BYTES, Coverage
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.record import Bitmaps
from repl.core.model.states import Phase
from repl.core.model.verify_jobs import DigestEntry, DigestOffer, StoreDigests
from repl.disk.replica.digests import FIRST_SERIAL, DigestFile, stored_digests_of
from repl.disk.replica.metadata.commit import OPENING_COMMIT, Metadata
from tests.sim.actions import ACTIONS
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.healing.work import FILE_NAME, KEEPS
from tests.sim.ledger import payload_of
from tests.sim.node import VOLUME
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: What a replica begins as: a seed of one of two snapshots, blank, blank under release 0.5, or a
#: device with any content.
SEED, OTHER_SEED, BLANK, OLDER, DEVICE = "seed", "other-seed", "blank", "older", "device"
SNAPSHOT_IDS = {SEED: 501, OTHER_SEED: 502}
#: How long the creation, and then the first verify, may take once the faults have stopped.
CREATION_S = 60.0
_FAULTS = ("crash", "power", "fuse", "fuse", "power-both", "cut", "stall", "stop", "hang")
_DATA_BLOCKS = 24


class Creation:
    """The replicas of `Plan.seeded`, and the supervisor that creates a volume of them."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._world = world = scenario.world
        self._choice = random.Random(f"creation {scenario.plan.seed}")
        self._size_bytes = world.geometry.first_bytes or world.geometry.size_bytes
        self._kinds = dict(zip(world.replicas, scenario.plan.seeded, strict=False))
        block_count = self._size_bytes // BLOCK_BYTES
        numbers = self._choice.sample(range(block_count), min(_DATA_BLOCKS, block_count))
        #: The offsets of the blocks in which the snapshots have data.
        self.blocks = [number * BLOCK_BYTES for number in numbers]
        first = self._written(bytes(self._size_bytes), self.blocks[1:])
        self._images = {SEED: first, OTHER_SEED: self._written(first, self.blocks[:3])}
        self._is_creating = True
        for node in world.replicas.values():
            self._make_replica(node, self._kinds[node.name])
        world.ledger.lose_history(world.alpha.data.image)
        world.on_start.append(self._on_start)
        world.on_change.append(self.check)

    def _written(self, base: bytes, blocks: list[int]) -> bytes:
        image = bytearray(base)
        for block in blocks:
            data = payload_of(self._world.next_version(), block, BLOCK_BYTES)
            image[block : block + BLOCK_BYTES] = data
        return bytes(image)

    def _make_replica(self, node: Node, kind: str) -> None:
        node.make_metadata(known_zeroes=kind in (BLANK, OLDER))
        if kind in (BLANK, OLDER):
            return
        image = self._images.get(kind) or self._written(bytes(self._size_bytes), self.blocks[:5])
        for block in self.blocks:
            if any(image[block : block + BLOCK_BYTES]):
                node.data.write(block, image[block : block + BLOCK_BYTES])
        node.data.sync()
        if kind == DEVICE:
            return
        loaded = Metadata.load(node.meta, VOLUME)
        record = replace(loaded.record, seed_id=SNAPSHOT_IDS[kind])
        pages = []
        if node.digests is not None and node.digests.mode == KEEPS:
            digests_id = self._world.random_id()
            record = record.with_digests(digests_id, FIRST_SERIAL)
            pages = self._inherit_digests(node, image, digests_id, loaded.maps)
        loaded.metadata.carry_out(loaded.metadata.prepare(Commit(OPENING_COMMIT, record, pages)))

    def _inherit_digests(
        self, node: Node, image: bytes, digests_id: int, maps: Bitmaps
    ) -> list[MapPage]:
        """Store the digests of all blocks but one, and return the pages of their maps."""
        maps.uncovered.mark(self.blocks[-1], BLOCK_BYTES)
        coverage = Coverage(maps.uncovered, maps.tabled, digests_id)
        covers = {}
        entries = []
        for extent in sorted({block // EXTENT_BYTES for block in self.blocks}):
            start = extent * EXTENT_BYTES
            data = image[start : start + EXTENT_BYTES]
            covers[extent] = coverage.cover(start, len(data))
            offer = DigestOffer(start, len(data), b"", stored_digests_of(data))
            entries.append(DigestEntry(offer, [(start, len(data))]))
        file = DigestFile(work_of(node).folder, FILE_NAME)
        file.store(StoreDigests(0, digests_id, FIRST_SERIAL, covers, entries))
        for extent in covers:
            coverage.on_tabled(extent)
        return [
            MapPage(name, "", number, bitmap.page(number))
            for name, bitmap in ((MapName.UNCOVERED, maps.uncovered), (MapName.TABLED, maps.tabled))
            for number in bitmap.set_pages()
        ]

    def _on_start(self, node: Node) -> None:
        """Let a node of release 0.5 ignore the seed in a HELLO."""
        if self._kinds.get(node.name) != OLDER:
            return
        for session in node.core.parts.sessions.values():

            def on_hello(body, take=session.on_hello):
                take({key: value for key, value in body.items() if key != "seed_id"})

            session.on_hello = on_hello

    # The creation.

    def play(self) -> None:
        """Create the volume under random faults. One node's source may have rotted."""
        choice, scenario, world = self._choice, self._scenario, self._world
        self.start()
        if scenario.plan.digests and choice.random() < 0.6:
            self.rot(choice.choice((world.alpha, world.beta)), choice.choice(self.blocks[3:]))
        for _ in range(choice.choice((0, 2, 4, 8))):
            self._run_into_a_step()
            known = ACTIONS[choice.choice(_FAULTS)]
            known.do(scenario, choice.choice(list(world.replicas.values())), known.draw(choice))
            scenario.run(choice.random() * 0.2)
            scenario.start_somebody(0.0)
            if choice.random() < 0.7:
                scenario.heal()
        self.finish()
        if choice.random() < 0.5:
            self.await_verify()

    def start(self) -> None:
        for node in self._world.replicas.values():
            node.start()

    def rot(self, node: Node, block: int) -> None:
        """Damage a block of a seed that has not met its peer yet."""
        if self._kinds[node.name] in SNAPSHOT_IDS:
            self._scenario.digests.plant(node, block + SECTOR_BYTES, block)

    def _run_into_a_step(self) -> None:
        """Run until a few more frames or commits have ended. A creation has about twenty."""
        steps: list[str] = []
        count = self._choice.randint(1, 12)

        def on_step(_node: Node, text: str) -> None:
            steps.append(text)

        self._supervise()
        self._world.on_step.append(on_step)
        self._scenario.run_until(1.0, lambda: len(steps) >= count)
        self._world.on_step.remove(on_step)

    def _supervise(self) -> None:
        """Adopt the first usable replica if the pair waits for that."""
        pair = (self._world.alpha, self._world.beta)
        usable = [node for node in pair if not node.stored_facts().inconsistent]
        for node in usable[:1]:
            if not node.running or node.stopping:
                return
            peer = node.core.state.peers[node.peer]
            if peer.phase is Phase.IDLE and peer.decision.rule == "both-fresh":
                node.say("is adopted")
                node.command(actions.Adopt(is_untouched=True))

    def finish(self) -> None:
        """End the faults, and wait until the pair is in sync."""
        scenario, world = self._scenario, self._world
        deadline_s = world.clock.now_s + CREATION_S
        while not world.established():
            if world.clock.now_s > deadline_s:
                raise Violation(Rule.CONVERGENCE, f"the clone is not created: {scenario._state()}")
            scenario.heal()
            scenario.operators.repair()
            self._supervise()
            scenario.run_until(0.5, world.established)
        self.check()
        self._is_creating = False

    # The checkers.

    def reports(self) -> dict[str, int]:
        """Return the `seed_id` of each running replica whose status has one."""
        running = [node for node in self._world.replicas.values() if node.running]
        found = {node.name: status.volume_status(node.core.parts) for node in running}
        return {name: int(each["seed_id"], 16) for name, each in found.items() if "seed_id" in each}

    def check(self) -> None:
        """No client has written yet. So each report, and each word of being in sync, must hold."""
        world = self._world
        if not self._is_creating:
            return
        if world.established() and world.alpha.data.image != world.beta.data.image:
            raise Violation(Rule.SEED, "two new replicas are in sync, and differ")
        images = {SNAPSHOT_IDS[kind]: image for kind, image in self._images.items()}
        for name, snapshot_id in self.reports().items():
            node = world.every[name]
            if node.stored_facts().fresh:
                raise Violation(Rule.SEED, f"{name} reports its seed before a first generation")
            if node.data.durable(0, self._size_bytes) != images[snapshot_id]:
                raise Violation(
                    Rule.SEED, f"{name} reports a seed that the volume did not begin as"
                )

    def await_verify(self) -> None:
        """After a creation from two seeds, a verify ends by itself, and leaves no proven damage."""
        scenario, world = self._scenario, self._world
        pair = (world.alpha, world.beta)
        can_verify = scenario.plan.digests or scenario.plan.verifies
        if not (can_verify and all(node.name in self.reports() for node in pair)):
            return
        scenario.wait_until_served()

        def is_verified() -> bool:
            return all(node.running and node.core.verification.results.verified_s for node in pair)

        deadline_s = world.clock.now_s + CREATION_S
        while not is_verified():
            if world.clock.now_s > deadline_s:
                raise Violation(Rule.SEED, "two seeds are in sync, and were never verified")
            scenario.heal()
            scenario.operators.repair()
            scenario.run_until(1.0, is_verified)
        if scenario.plan.digests == (KEEPS, KEEPS):
            for node in pair:
                if any(not flaw.is_exposed for flaw in disk_of(node).flaws.values()):
                    raise Violation(Rule.UNHEALED, f"{node.name} keeps the damage of its source")
