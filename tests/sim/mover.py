"""The third node, the reconciler that moves a replica onto it, and the checkers of moves.

The world's pair is the staying node and its peer. The node that is left over is the spare.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING

from repl.core import actions, queries
from repl.core.membership import former_member
from repl.core.model.lineage import Origin, answered_since, since
from repl.core.model.placement import Move, Placement
from repl.core.model.record import VolumeRecord
from repl.core.model.retirement import is_dispensable
from tests.sim.ledger import Op
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

#: The moments of a swap, in their order.
STAGES = ("copying", "frozen", "asked", "released", "created", "stored", "joined")
#: The part of "copying" in which the newcomer has synced some blocks, and lacks others.
HALF_COPIED = "half-copied"
_LOOK_S = 0.4


class Mover:
    """One move at a time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.staying: Node | None = None
        self._pair = (world.every["alpha"], world.every["beta"])
        #: The staying node's record while its process is down.
        self._record: VolumeRecord | None = None
        #: The nodes that must never serve again.
        self._retired: set[str] = set()
        #: One of them that an operator forces to serve all the same, or "".
        self._overruled = ""
        #: The outcome that the staying node has reported.
        self._outcome = ""
        #: The end of the switch that the move has begun in, or None once the node is told of it.
        self._switch_until_s: float | None = None
        #: Whether an outcome is written to the settings.
        self.is_reconciling = True
        self.done = self.cancelled = 0
        #: Each is called once, with the stage at which the next swap is.
        self.on_stage: dict[str, Callable[[], None]] = {}
        self._last_primary: tuple[Node, int] | None = None
        world.clock.after(_LOOK_S, self._reconcile)

    # Who is who.

    @property
    def move(self) -> Move | None:
        return None if self.staying is None else self.staying.placement.move

    @property
    def pair(self) -> tuple[Node, Node]:
        if self.staying is None:
            return self._pair
        peer = self._world.every[self.peer_of_staying()]
        return (self.staying, peer) if self._pair[0] is self.staying else (peer, self.staying)

    @property
    def settled_pair(self) -> tuple[Node, Node]:
        """The pair without a newcomer that has yet to confirm its join."""
        staying = self.staying
        if staying is None or not staying.running:
            return self.pair
        peer = self._world.every[staying.core.query(queries.settled_peer)]
        return (staying, peer) if self._pair[0] is staying else (peer, staying)

    @property
    def spare(self) -> Node:
        pair = self.pair
        return next(node for node in self._world.every.values() if node not in pair)

    def peer_of_staying(self) -> str:
        """Return the core's peer. While that is down, the replica that could take over."""
        staying, move = self.staying, self.move
        assert staying is not None and move is not None
        if staying.volume is not None:
            return staying.volume.peer_names[0]
        record = self._record = self._record or staying.stored_facts()
        return move.leaving if self.is_swap_unseen(record) else move.peer_in(record)

    def on_disks_changed(self) -> None:
        self._record = None

    def is_swap_unseen(self, record: VolumeRecord) -> bool:
        """Whether only this record knows of a swap: not the newcomer, and no client."""
        if not record.move_generation or self.has_joined(record.move_generation):
            return False
        parent = record.lineage[len(since(record.lineage, record.move_generation)) + 1]
        is_forced = any(e.origin in _FORCED for e in since(record.lineage, parent.id))
        return not (is_forced or answered_since(record.lineage, parent.id))

    def has_joined(self, generation_id: int) -> bool:
        assert self.move is not None
        newcomer = self._world.every[self.move.newcomer]
        record = newcomer.core.record if newcomer.running else newcomer.stored_facts()
        return any(entry.id == generation_id for entry in record.lineage)

    def may_vouch(self, node: Node) -> bool:
        """Whether the third node leaves an operator's word for `node` true."""
        spare = self.spare
        if self.staying is None or node is spare:
            return node is not spare
        if spare.name == self.move.newcomer and spare.port.connected:
            return False  # the announcement of its join may be on its way
        known = {entry.id for entry in node.stored_facts().lineage}
        return spare.request is None and all(
            e.id in known for e in spare.stored_facts().lineage[:1]
        )

    # The reconciler.

    def begin(
        self, staying: Node, *, is_replacement: bool, is_zeroes: bool, switch_s: float = 0.0
    ) -> None:
        """Blank the spare, and have it succeed the peer of `staying`.

        switch_s: how long a switch to `staying` still needs to start the services.
        """
        world, newcomer, leaving = self._world, self.spare, self._world.other(staying)
        world.say("world", f"moves {leaving.name} to {newcomer.name}, replacing: {is_replacement}")
        newcomer.crash()
        newcomer.end_daemon()
        newcomer.lose_arming()
        for disk in (newcomer.data, newcomer.meta):
            disk.mend()
        newcomer.full = newcomer.hidden_failure = False
        newcomer.set_peer(staying.name)
        newcomer.configured, newcomer.exports_any = leaving.configured, leaving.exports_any
        world.new_identity(newcomer, loses_snapshots=False)
        newcomer.data.wipe()
        if not is_zeroes:
            newcomer.data.write(4096, bytes([170]) * 8192)
        newcomer.data.sync()
        newcomer.make_metadata(known_zeroes=is_zeroes)
        newcomer.ledger = staying.ledger
        newcomer.ledger.behind.add(newcomer.name)
        world.copy_lost(newcomer)
        world.lines.discarded.add(newcomer.name)
        self._retired.discard(newcomer.name)
        self.staying, self._record, self._outcome = staying, None, ""
        self._switch_until_s = world.clock.now_s + switch_s if switch_s else None
        self._place(Move(leaving.name, newcomer.name, is_replacement))
        newcomer.start()

    def cancel(self) -> None:
        if (move := self.move) is not None and not move.is_cancelled:
            self._world.say("world", "cancels the move")
            self._place(Move(move.leaving, move.newcomer, move.is_replacement, is_cancelled=True))

    def overrule(self, node: Node) -> None:
        """An operator is about to force the retired node to serve."""
        self._overruled = node.name

    def _place(self, move: Move | None, node: Node | None = None) -> None:
        node = node or self.staying
        assert node is not None
        node.placement = Placement(move=move, is_switching=self._switch_until_s is not None)
        if node.running:
            order = actions.TakePlacement(node.placement, node.configured_peer)
            node.backlog.unless_frozen(lambda: node.turn(lambda: node.core.command(0, order)))

    def _reconcile(self) -> None:
        world, node = self._world, self.staying
        world.clock.after(_LOOK_S * 2 * world.dice.world.random(), self._reconcile)
        if node is None or not node.running or node.backlog.frozen:
            return
        if self._switch_until_s is not None and world.clock.now_s > self._switch_until_s:
            self._switch_until_s = None
            self._place(self.move)
            return
        status = node.core.query(queries.move, "")
        state = "" if status is None else status["state"]
        if self._outcome and state != self._outcome and not node.backlog.frozen:
            raise Violation(Rule.MOVE, f"the move was {self._outcome}, and is {state} again")
        if state in ("done", "cancelled"):
            self._outcome = state
            self._retired.add(self.spare.name)
            self._check_outcome(state)
            # The staying node often restarts with its old settings first.
            primary = world.primary()
            if primary in self.pair and self.is_reconciling and world.dice.world.random() < 0.3:
                self._check_removal(self.spare, primary)
                self.done += state == "done"
                self.cancelled += state == "cancelled"
                self.end()

    def end(self) -> None:
        """Write the pair as it is into the settings."""
        if (node := self.staying) is not None:
            self._pair = self.pair
            node.set_peer(node.peer)
            self._world.say("world", f"the move has ended: the peer of {node.name} is {node.peer}")
            self.staying = self._switch_until_s = None
            self._place(None, node)

    # The checkers.

    def _check_outcome(self, state: str) -> None:
        staying, move = self.staying, self.move
        wanted = move.newcomer if state == "done" else move.leaving
        if move.peer_in(staying.stored_facts()) != wanted or staying.peer != wanted:
            raise Violation(Rule.MOVE, f"the move is {state}, but {wanted} is not the stored peer")

    def _check_removal(self, retired: Node, primary: Node) -> None:
        generations = [entry.id for entry in primary.laws.record.lineage]
        record, world = retired.stored_facts(), self._world
        # Older generations than a common one may have been pruned from the primary's lineage.
        ids = [entry.id for entry in record.lineage]
        own = set(itertools.takewhile(lambda each: each not in generations, ids))
        if is_dispensable(record, generations):
            led = {entry.id for entry in record.lineage if entry.primary == record.node_id}
            if own & led & world.lines.answered_under:
                raise Violation(Rule.KEPT, f"{retired.name} is removed with writes of its own")
        elif not own:
            raise Violation(Rule.MOVE, f"{retired.name} is kept, and has nothing of its own")

    def on_stored(self, node: Node, before: VolumeRecord, after: VolumeRecord) -> None:
        """A record is durable."""
        if after.lineage and len(after.generation.members) > 2:
            raise Violation(Rule.MOVE, f"{node.name} has stored a set of three")
        if not after.move_generation or after.move_generation == before.move_generation:
            return
        newcomer = self._world.every[after.moved_to]
        if not newcomer.data.failing and not newcomer.hidden_failure:
            what = f"{newcomer.name} joins; on stable storage"
            node.ledger.check_written(newcomer.data.durable_sector, what, durable=False)

    def on_swap_created(self, node: Node) -> None:
        record, stored = node.core.record, node.laws.record
        newcomer, leaving = self._world.every[record.moved_to], self._world.every[record.moved_from]
        self._world.exactness.on_swap()
        if node.digests is not None:
            node.digests.checker.check_copy(node, newcomer)
        if leaving.node_id not in stored.generation.members:
            if not self.move.is_replacement:
                raise Violation(Rule.MOVE, "a move goes on while the volume has one replica")
            self._forget_deletions_unknown_to(node)
            return
        if node.placement.is_switching:
            raise Violation(Rule.MOVE, f"the switch can no longer go back to {leaving.name}")
        could_take_over = not leaving.stored_facts().released or leaving.is_armed
        if could_take_over and record.generation.former != leaving.node_id:
            raise Violation(Rule.MOVE, f"{leaving.name} could take over beside {newcomer.name}")
        if node.snapshots is None or node.snapshots.jobs.area is None or not newcomer.running:
            return
        checker = self._world.snapshots
        held = {each.id for each in newcomer.core.snapshots.keeper.index.snapshots}
        mine = {each.id for each in node.core.snapshots.keeper.index.snapshots}
        # No node fetches a suspect copy, and the staying node keeps it.
        mine -= set(node.core.snapshots.keeper.suspect_ids)
        lacking = [name for name, number in checker.taken.items() if number in mine - held]
        if lacking and not checker.excused:
            raise Violation(Rule.SNAPSHOT_KEPT, f"{newcomer.name} joins without {lacking}")

    def _forget_deletions_unknown_to(self, node: Node) -> None:
        """A snapshot or a deletion that only the replaced node has stored is lost with it."""
        if node.snapshots is not None:
            checker = self._world.snapshots
            held = {each.id for each in node.core.snapshots.keeper.index.snapshots}
            for name in [name for name, number in checker.deleted.items() if number in held]:
                del checker.deleted[name]
            checker.taken = {name: k for name, k in checker.taken.items() if k in held}

    def on_primary(self, node: Node) -> None:
        if node.name in self._retired and node.name != self._overruled:
            raise Violation(Rule.MOVE, f"{node.name} is retired, and becomes primary")
        self._last_primary = node, node.ledger.moment

    def check_serves(self, node: Node, op: Op) -> None:
        """Two nodes that are not each other's peer never both serve."""
        last, moment = self._last_primary or (node, 0)
        is_apart = last is not node and (last.peer != node.name or node.peer != last.name)
        if is_apart and last.ledger is node.ledger and op.submitted > moment and last.serving:
            raise Violation(Rule.TWO_PRIMARIES, f"{node.name} serves beside {last.name}")

    def look(self) -> None:
        """A turn has ended: strike if a swap has reached a stage that a fault waits for."""
        if self.on_stage and self.staying is not None and self.staying.running:
            stage = self._stage()
            if (strike := self.on_stage.pop(stage, None)) is not None:
                self._world.say("aim", f"the move is at: {stage}")
                self._world.clock.after(0.0, strike)

    def _stage(self) -> str:
        staying = self.staying
        core, extra = staying.core, staying.core.state.extra
        if swap_id := core.record.move_generation:
            if not staying.laws.record.move_generation:
                return "created"
            newcomer = self._world.every[self.move.newcomer]
            if core.record.generation.former and core.state.established_members():
                # There is no release. In its place, etcd is asked to record the swap.
                return "asked" if former_member.may_take_over(core.state) else "released"
            is_stored = newcomer.running and newcomer.laws.record.lineage[:1]
            return "joined" if is_stored and is_stored[0].id == swap_id else "stored"
        if core.parts.moves._retired is not None:
            return "released" if self._world.other(staying).laws.record.released else "asked"
        if core.parts.moves._is_frozen:
            return "frozen"
        if extra is None or not extra.mirroring:
            return ""
        is_half = extra.progress.done_bytes and not extra.source.is_complete
        return HALF_COPIED if is_half and HALF_COPIED in self.on_stage else "copying"


_FORCED = (Origin.PEER_DEAD, Origin.DATA_LOST)
