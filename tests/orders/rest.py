"""What must hold once the faults have ended: all is redundant, or the status says why not."""

from repl.api import cluster_commands as orders
from repl.cluster.catalogue.model.entries import NodeState
from repl.cluster.catalogue.placement.rebuilding import SETBACKS_MAX
from repl.node.supervisor.catalogue import stored


async def unfinished(world):
    """Return (rule, why) for the first promise that does not hold yet, or None."""
    if down := [name for name, node in world.nodes.items() if not node.is_up]:
        return "redundant", f"{down[0]} has not booted"
    node = next(iter(world.nodes.values()))

    async def run(command):
        return await node.serve(lambda it: it.run_here(command))

    listing = await run(orders.ClusterList())
    if listing["stale"]:
        return "redundant", "etcd does not answer"
    catalogue = node.participant.copy.catalogue
    for shown in listing["volumes"]:
        if found := world.judge(catalogue, catalogue.volumes[int(shown["id"], 16)], shown):
            return found
    if world.forgets and (left := _needless_tombstones(world, listing)):
        return "bounded", f"the tombstone {left[0]} stays"
    waits = [orders.NodeDrain(node=name, wait_s=0, only_wait=True) for name in catalogue.nodes]
    waits += [
        orders.DiskDrain(node=name, path=disk.path, wait_s=0, only_wait=True)
        for name, each in catalogue.nodes.items()
        for disk in each.drained_disks
    ]
    waits += [
        orders.ClusterMove(
            name=each.name, id=f"{each.id:016x}", cancel=True, wait_s=0, only_wait=True
        )
        for each in catalogue.live
    ]
    for command in waits:
        if endless := [each for each in (await run(command))["waiting"] if not each["is_stuck"]]:
            return "wait-ends", f"{command.verb} {vars(command)} waits for {endless[0]}"
    return None


def _needless_tombstones(world, listing):
    """Return the ids of those in etcd or on a node of which no node has anything left."""
    needed = {each["id"] for each in (*listing["volumes"], *listing["deleted"], *listing["strays"])}
    found = {key[-16:] for key in list(world.etcd.keys()) if "/entries/volumes/" in key}
    for node in world.nodes.values():
        found |= {f"{each:016x}" for each in node.participant.copy.catalogue.volumes}
        needed |= {f"{each.id:016x}" for each in stored.load(node.state_dir).held}
    return sorted(found - needed)


def judge(world, catalogue, entry, shown):
    replicas = [each for each in world.replicas() if each.settings.entry_id == entry.id]
    primary = next((each for each in replicas if each.can_acknowledge), None)
    if primary is not None and primary.link is not None:
        return None
    if primary is not None and can_be_rebuilt(world, catalogue, entry, primary.peer_name):
        return "redundant", f"{primary} stays alone beside a spare: {shown['why']}"
    return why_unexplained(world, entry, primary, shown)


def why_unexplained(world, entry, primary, shown):
    """Judge the listing of a volume that lacks a replica."""
    is_on_purpose = primary is None or not world.replace_after_s
    if shown["level"] == "ok" or not shown["why"] or not (shown["next"] or is_on_purpose):
        return "explained", f"{entry.name} is not redundant, and is listed as {shown}"
    return None


def can_be_rebuilt(world, catalogue, entry, peer):
    """Judge by the machines themselves, and by what an operator has ordered."""
    is_ordered = catalogue.nodes[peer].state in (NodeState.EVACUATED, NodeState.REMOVED)
    setbacks = [each for each in entry.setbacks if each.leaving == peer]
    is_given_up = len(setbacks) >= SETBACKS_MAX or not all(each.why for each in setbacks)
    spares = [
        name
        for name, node in world.nodes.items()
        if name not in entry.nodes
        and catalogue.nodes[name].state is NodeState.ACTIVE
        and {*node.marked_disks} - {each.path for each in catalogue.nodes[name].drained_disks}
    ]
    if entry.creation is not None:
        return False  # it has no data yet, and the status must say what it waits for
    return bool(spares) and (world.replace_after_s > 0 or is_ordered) and not is_given_up
