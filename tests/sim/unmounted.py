"""A primary that continued alone boots without its disks, and later with them again."""

from repl.core.model.states import Phase
from tests.sim.actions import action
from tests.sim.violation import Rule, Violation

#: How long each step may take, in virtual time.
STEP_S = 10.0


@action("unmounted", lambda choice: (choice.random() < 0.5,), aimed=False)
def unmounted(scenario, _node, values):
    """The secondary lacks acknowledged writes and meets a blank peer: it must not serve."""
    world = scenario.world
    if world.mover is not None and world.mover.staying is not None:
        return  # a blank node would not know of the move
    primary = world.primary()
    if primary is None or primary.stopping or not world.established():
        return
    stale = world.other(primary)
    if stale.stopping or stale.backlog.frozen:
        return
    world.fault(stale.name, "crashes, and the primary continues alone")
    stale.crash()
    scenario.run_until(STEP_S, lambda: stale.name in primary.ledger.behind)
    if stale.running or stale.name not in primary.ledger.behind or not primary.running:
        return

    world.fault(primary.name, "boots without its disks")
    primary.crash()
    disks = (primary.data, primary.meta, primary.node_id, primary.last_known, primary.laws)
    sheltered, world.sheltered = world.sheltered, True
    primary.data = primary.take_image()[0]
    primary.data.wipe()
    if primary.digests is not None:
        scenario.digests.on_file_fault(primary)  # the blank replica replaces that file
    world.new_identity(primary)
    primary.make_metadata(known_zeroes=values[0])
    scenario.heal()
    for node in (primary, stale):
        node.start()
    for _ in range(3):
        world.promote(stale)
        scenario.run_until(1.0, lambda: _trusted(stale))
        if _trusted(stale):
            raise Violation(Rule.STALE, f"{stale.name} takes a blank peer for evidence")
    primary.crash()
    primary.data, primary.meta, primary.node_id, primary.last_known, primary.laws = disks
    world.sheltered = sheltered
    primary.say("has its disks again")


def _trusted(node):
    if not node.running:
        return False
    return node.core.is_primary or node.core.state.peers[node.peer].phase is Phase.SOURCE
