"""An operator's orders, as the entry that each one writes.

Each function returns the entry unchanged if it already says what is ordered, so every order is safe
to repeat. Each raises ReplError, with nothing changed.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from repl.cluster.catalogue.model import groups, keys, owners
from repl.cluster.catalogue.model.entries import (
    IMAGE_SOURCE,
    Creation,
    Deletion,
    DrainedDisk,
    Move,
    NodeEntry,
    NodeState,
    PlacedReplica,
    Trial,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport, is_preallocated
from repl.cluster.catalogue.model.wastebasket import order_for
from repl.cluster.catalogue.placement import clones, degraded, placement, rebuilding, replica_count
from repl.cluster.catalogue.placement.placement import RandomId
from repl.cluster.catalogue.requests import group_requests, leftovers, list_history
from repl.config.services import stand_ins
from repl.messages import pvc, units
from repl.messages.errors import NoSuchThing, Refused, UsageError
from repl.messages.fences import advice_for_fence, describe_hold
from repl.messages.refusals import live_volume_refusal, shared_name_refusal
from repl.messages.steps import Advice, Step, Steps


@dataclass(frozen=True, slots=True)
class NewVolume:
    """The arguments of `create`."""

    name: str
    size_bytes: int
    creation: Creation
    changes: Sequence[str] = ()
    nodes: Sequence[str] = ()
    #: By node: the device for its replica.
    devices: Mapping[str, str] = field(default_factory=dict)
    #: The nodes that have the snapshot to copy.
    source_nodes: Sequence[str] = ()
    allows_degraded: bool = False
    pvc: str = ""
    owner: str = ""
    #: `[cluster] replicas`, which counts unless `changes` has that key.
    default_replicas: int = 2

    @property
    def replicas(self) -> int:
        """How many replicas it is to have. Raises UsageError."""
        count = keys.replicas_in(self.name, self.changes, self.default_replicas)
        return count or self.default_replicas

    @property
    def copies_snapshot(self) -> bool:
        """Whether its data comes from a snapshot, and not from an image that the caller writes."""
        source = self.creation.source
        return bool(source) and not source.startswith(IMAGE_SOURCE)


def find(view: ClusterView, name: str, entry_id: int = 0) -> VolumeEntry:
    """Return the entry of a volume. With `entry_id`, a later volume of that name will not do."""
    volume = view.catalogue.volumes.get(entry_id) if entry_id else view.catalogue.named(name)
    if volume is not None and volume.name == name and not volume.is_deleted:
        return volume
    if volume is not None and volume.has_had(name) and not volume.is_deleted:
        raise _renamed(name, volume)
    if entry_id:
        what = f"The cluster has no volume {name} with the id {entry_id:016x}."
        raise NoSuchThing(what, "it may have been deleted meanwhile", "replctl list")
    if holders := in_files(view, name):
        why = f"it is defined in the files of {' and '.join(holders)}"
        what = f"{name} is not in the catalogue."
        raise Refused(what, why, f"replctl import {name}", code="NOT_IN_CATALOGUE")
    if renamed := [each for each in view.catalogue.live if each.has_had(name)]:
        raise _renamed(name, max(renamed, key=lambda each: each.renamed_s))
    raise NoSuchThing(f"The cluster has no volume {name}.", "", "replctl list")


def require_unshared(view: ClusterView, name: str, entry_id: int) -> None:
    """Refuse a name that several live volumes have, unless an id tells them apart."""
    if not entry_id and name in view.catalogue.shared_names:
        raise shared_name_refusal(name, view.catalogue.shared_names[name])


def _renamed(name: str, volume: VolumeEntry) -> NoSuchThing:
    why = f"it was renamed to {volume.name}"
    return NoSuchThing(f"The cluster has no volume {name}.", why, f"replctl list {volume.name}")


def require_released(view: ClusterView, name: str, what: str) -> None:
    """Refuse a name under which a node still has a replica of a renamed volume.

    what: the first sentence of the refusal.
    """
    for volume in view.catalogue.live:
        if volume.name == name or not volume.has_had(name):
            continue
        for replica in volume.replicas:
            report = view.last_report_of(volume.name, replica)
            is_removed = view.state_of(replica.node) is NodeState.REMOVED
            if report is not None and report.name == name and not is_removed:
                why = f"{replica.node} has not finished the rename of {name} to {volume.name}"
                advice = f"wait for that, or choose another name:  replctl list {volume.name}"
                raise Refused(what, why, advice, code="VOLUME_BUSY")


def in_files(view: ClusterView, name: str) -> list[str]:
    """Return the nodes whose files define a volume of this name."""
    nodes = [node for node, report in view.reports.items() if name in report.files]
    return sorted(node for node in nodes if view.state_of(node) is not NodeState.REMOVED)


def create(view: ClusterView, order: NewVolume, asked: str, random_id: RandomId) -> VolumeEntry:
    """Place a new volume. If it can, the node that was `asked` becomes its first primary."""
    name, wanted = order.name, list(dict.fromkeys([*order.nodes, *order.devices]))
    _require_one_replica_per_node(order, wanted)
    settings = keys.edited(name, {}, order.changes)
    if (old := view.catalogue.named(name)) is not None:
        return _created_again(old, order, wanted)
    if holders := in_files(view, name):
        why = f"the files of {' and '.join(holders)} have a volume of that name"
        raise Refused(f"Cannot create {name}.", why, "choose another name", code="VOLUME_EXISTS")
    require_released(view, name, f"Cannot create {name}.")
    creation = replace(order.creation, is_local=order.copies_snapshot and clones.may_be_local(view))
    _require_filesystem(name, settings, creation)
    volume = VolumeEntry(random_id(), name, order.size_bytes, (), settings, creation=creation)
    volume = replace(volume, filesystem=creation.filesystem, source=creation.source)
    volume = replace(volume, source_id=creation.source_id)
    volume = with_pvc(volume, order.pvc)
    volume = owners.labelled(view.catalogue, volume, order.owner)
    if order.replicas == 3:
        replica_count.require_compatible(volume)
        replica_count.require_upgraded(view, name)
        creation = replace(creation, may_lack_third=order.allows_degraded)
    if order.copies_snapshot:
        wanted = _with_source(view, order, volume, asked)
    if creation.is_local:
        wanted = clones.with_source_nodes(view, volume, wanted, order.source_nodes, order.replicas)
    try:
        ranked = _place(view, order, volume, wanted, asked)
    except Refused as refusal:
        ranked = _place_degraded(view, order, volume, wanted, refusal)
    if not degraded.is_ready(view, ranked[1]):
        creation = replace(creation, maker_id=view.reports[ranked[0]].state_id)
        volume = replace(volume, lacks_second=True)
    replicas = [
        _replica(view, volume, node, order.devices.get(node, ""), random_id) for node in ranked
    ]
    creation = replace(creation, is_guarded=view.are_upgraded(ranked))
    # With its own volume id, a blank replica refuses the data of an earlier volume of its name.
    volume = replace(volume, replicas=tuple(replicas), creation=creation, volume_id=random_id())
    return group_requests.with_mounted(view, checked(view, volume))


def _require_filesystem(name: str, settings: Mapping[str, Any], creation: Creation) -> None:
    """Refuse a volume that is to be mounted and would be blank, because it could never start."""
    volume = keys.parsed(VolumeEntry(0, name, 0, (), settings))
    is_mounted = any(each.kind == "mount" and not each.volume for each in volume.start)
    if is_mounted and not (creation.filesystem or creation.source):
        raise Refused(
            f"Cannot create {name}.",
            "it is to be mounted, but a new volume has no filesystem",
            "repeat the command with  --mkfs ext4  or  --mkfs xfs",
            code="UNFORMATTED",
        )


def _require_one_replica_per_node(order: NewVolume, wanted: list[str]) -> None:
    if len(wanted) <= order.replicas and len(set(order.nodes)) == len(order.nodes):
        return
    count = "three" if order.replicas == 3 else "two"
    why = (
        f"a volume has {count} replicas on {count} nodes, not on {', '.join(order.nodes or wanted)}"
    )
    advice = "replctl create --help"
    if order.replicas < len(wanted) == 3:
        advice = "name two nodes, or add  replicas=3"
    raise UsageError(f"Cannot create {order.name}.", why, advice)


def _place(
    view: ClusterView, order: NewVolume, volume: VolumeEntry, wanted: list[str], asked: str
) -> list[str]:
    """Return the nodes of a new volume. The first makes the data, and the second is its peer."""

    def rank(node: str) -> tuple[bool, bool]:
        # A device's content counts, because it is not zeroed.
        return node not in order.devices, not wanted and node != asked

    devices = list(order.devices)
    if order.replicas == 2:
        return sorted(placement.choose_pair(view, volume, wanted, devices), key=rank)
    first, *rest = sorted(placement.choose_three(view, volume, wanted, devices), key=rank)
    return [first, *sorted(rest, key=lambda node: placement.shares_zone(view, node, first))]


def _place_degraded(
    view: ClusterView, order: NewVolume, volume: VolumeEntry, wanted: list[str], refusal: Refused
) -> list[str]:
    """Return the nodes on which a volume starts, then those that are away. Or raise `refusal`."""
    choices = degraded.triples if order.replicas == 3 else degraded.pairs
    for nodes in choices(view, volume, wanted, order.devices):
        if order.copies_snapshot and nodes[0] not in order.source_nodes:
            continue
        if order.allows_degraded:
            degraded.require_upgraded(view, order.name)
            return list(nodes)
        away = [node for node in nodes if not degraded.is_ready(view, node)]
        start = "two replicas" if len(nodes) - len(away) == 2 else "one replica"
        refusal.advice = Advice(
            Step(f"bring back {' and '.join(away)}", where=" and ".join(away)),
            f'or start on {start}, with --allow-degraded, or with allow_degraded: "true" in '
            "a StorageClass",
            refusal.advice.after("or"),
        )
        break
    raise refusal


def _with_source(view: ClusterView, order: NewVolume, volume: VolumeEntry, asked: str) -> list[str]:
    """Return the nodes that a copy needs. The first has the snapshot, and makes the data."""
    able = sorted(placement.candidates(view, volume, ""), key=lambda node: node != asked)
    firsts = [node for node in (*order.nodes, *able) if node in order.source_nodes]
    if fitting := [node for node in firsts if len({node, *order.nodes}) <= order.replicas]:
        origin = view.catalogue.named(volume.source_name)
        move = None if origin is None else origin.move or origin.relocation
        # A replica that is moving away may be gone before the copy is made.
        first = min(fitting, key=lambda node: move is not None and node == move.leaving)
        return list(dict.fromkeys([first, *order.nodes]))
    if not firsts and order.source_nodes:
        raise clones.no_place_at_source(view, volume, order.source_nodes)
    holders = " or ".join(order.source_nodes)
    raise Refused(
        f"Cannot create {order.name}.",
        f"one replica must be on {holders}, where {order.creation.source} is",
        Advice(
            "create it there, since it can move afterwards",
            Step("to see the nodes", "replctl list"),
        ),
        code="NO_PLACE",
    )


def _created_again(old: VolumeEntry, order: NewVolume, wanted: list[str]) -> VolumeEntry:
    has_same_source = _has_same_source(old, order.creation)
    if not has_same_source and old.source == order.creation.source:
        why = f"it exists, and is not known to be a copy of the snapshot that is {old.source} now"
        raise Refused(
            f"Cannot create {old.name}.", why, "choose another name", code="VOLUME_EXISTS"
        )
    is_same = (
        keys.edited(old.name, old.settings, order.changes) == old.settings
        and has_same_source
        and old.size_bytes == order.size_bytes
        and order.creation.filesystem in ("", old.filesystem)
        and order.owner in ("", old.owner)
        and keys.replicas_in(old.name, order.changes, order.default_replicas)
        in (None, old.wanted_replicas)
        and {*wanted} <= {*old.nodes}
        and order.devices.items() <= {(each.node, each.backing) for each in old.replicas}
    )
    if not is_same:
        size, nodes = units.format_size(old.size_bytes), " and ".join(old.nodes)
        why = f"a volume of that name exists, with {size} on {nodes}, and other arguments"
        raise Refused(f"Cannot create {old.name}.", why, "replctl list", code="VOLUME_EXISTS")
    began_s = order.creation.began_s
    return replace(old, creation=old.creation and replace(old.creation, began_s=began_s))


def _has_same_source(old: VolumeEntry, creation: Creation) -> bool:
    """Return whether a volume was made of this very snapshot, or like this without any."""
    if not creation.source_id:
        return old.source == creation.source
    return creation.source_id in (old.source_id, old.creation and old.creation.source_id)


def _replica(
    view: ClusterView,
    volume: VolumeEntry,
    node: str,
    device: str,
    random_id: RandomId,
    disk: str = "",
) -> PlacedReplica:
    if device and not (os.path.isabs(device) and device.isprintable()):
        raise UsageError(f"{device!r} cannot be a backing.", "it is not an absolute path")
    users = [n for n, each in view.reports[node].files.items() if each.backing == device]
    for other in view.catalogue.live if device else ():
        held = other.named_replicas
        users += [other.name for each in held if (each.node, each.backing) == (node, device)]
    advice = Advice("choose another device")
    for place, kept in view.kept() if device else ():
        if (place, kept.backing) == (node, device) and order_for(kept, view.catalogue) is None:
            users.append(f"a former replica of {kept.name}")
            advice += Step("or see what keeps that replica", f"replctl list {kept.name} --deleted")
    if users:
        what = f"{device} on {node} cannot be the backing of {volume.name}."
        why = f"it is the backing of {users[0]}"
        raise Refused(what, why, advice, code="BACKING_IN_USE")
    return placement.new_replica(view, volume, node, device, random_id, disk)


def checked(view: ClusterView, volume: VolumeEntry) -> VolumeEntry:
    """Return the entry if its settings are valid, and its nodes accept them."""
    keys.check(volume, view.catalogue.live)
    if volume.has_three:
        replica_count.require_compatible(volume)
    for node in (each.node for each in volume.placed if each.node in view.reports):
        for key, why in keys.refused_by(view.reports[node], volume.name, volume.settings).items():
            what = f"{node} does not accept the {key} of {volume.name}."
            advice = f"change that, or the configuration of {node}"
            raise Refused(what, why, advice, code="SETTING_REFUSED")
    return volume


def change(view: ClusterView, volume: VolumeEntry, changes: Sequence[str]) -> VolumeEntry:
    """Edit a volume's settings. Services that it adds are on trial, unless `groups.is_final`."""
    name = volume.name
    changed = checked(view, replace(volume, settings=keys.edited(name, volume.settings, changes)))
    group_requests.require_no_second_user(view, volume, changed)
    if is_preallocated(changed) and not is_preallocated(volume):
        placement.require_preallocatable(view, volume)
    reports = filter(None, (view.report_of(name, each) for each in volume.replicas))
    holder = next((each.use.holder for each in reports if each.is_serving), "")
    if holder and keys.needs_device(changed):
        what, why = f"The primary of {name} cannot mount it.", f"it is {describe_hold(holder)}"
        advice = advice_for_fence(holder, name) or Step(
            command=f"replctl detach {name}", node=holder
        )
        raise Refused(what, why, advice, code="VOLUME_IN_USE")
    old, new = keys.services_of(volume), keys.services_of(changed)
    if new == old:
        return changed
    # Only a whole list is safe to return to. A part of it may lack the mount of a service.
    former = old if volume.trial is None else volume.trial.former
    changed = replace(changed, trial=Trial(tuple(former)), rejection=None)
    may_fail = any(each not in former for each in new) or (new and groups.is_final(changed))
    if not (may_fail and view.are_upgraded(volume.nodes)):
        changed = replace(changed, trial=None)
    return group_requests.with_mounted(view, changed)


def change_with_replicas(
    view: ClusterView,
    volume: VolumeEntry,
    changes: Sequence[str],
    default_replicas: int,
    random_id: RandomId,
) -> VolumeEntry:
    """Like `change`, and also take a new number of replicas from the changes."""
    count = keys.replicas_in(volume.name, changes, default_replicas)
    if count == 2:
        volume = replica_count.changed(view, volume, count, random_id)
    volume = change(view, volume, changes)
    # The third node must accept the settings as they are after the same request.
    return replica_count.changed(view, volume, count, random_id) if count == 3 else volume


def with_pvc(volume: VolumeEntry, text: str) -> VolumeEntry:
    """Record the volume's PersistentVolumeClaim, or with "" that it has none."""
    new = pvc.completed(text, volume.pvc, volume.filesystem)
    return volume if new == volume.pvc else replace(volume, pvc=new, pvc_counter=volume.counter + 1)


def to_delete(view: ClusterView, name: str, entry_id: int, *, must_be_unique: bool) -> VolumeEntry:
    """Return the volume that `delete` means: by its id, by its name, or else the last deleted."""
    if (stray := view.catalogue.strays.get(entry_id)) is not None and stray.name == name:
        return stray
    require_unshared(view, name, entry_id)
    volumes = view.catalogue.volumes.values()
    gone = [e for e in volumes if e.name == name and e.is_deleted and entry_id in (0, e.id)]
    if not gone or (not entry_id and (view.catalogue.named(name) or in_files(view, name))):
        return find(view, name, entry_id)
    last = max(gone, key=lambda each: (each.deletion.at_s if each.deletion else 0, each.id))
    # Clocks tell which was the last, and an erasure must not rest on them.
    if must_be_unique and not (last.deletion and last.deletion.is_purged):
        _require_one(name, {each.id for each in gone})
    return last


def unfinished_copies(view: ClusterView, name: str, snapshot: str = "") -> list[str]:
    """Return the volumes that still wait for the data of this snapshot, or of any of the volume."""
    copies = []
    for each in view.catalogue.live:
        source = each.creation.source if each.creation else ""
        source_volume, _, source_snapshot = source.partition("@")
        if source_volume == name and snapshot in ("", source_snapshot):
            copies.append(each.name)
    return copies


def require_uncopied(view: ClusterView, name: str, snapshot: str = "") -> None:
    """Refuse to delete a volume, or one of its snapshots, before a copy of it has finished."""
    for copy in unfinished_copies(view, name, snapshot):
        raise Refused(
            f"Cannot delete {name}@{snapshot}." if snapshot else f"Cannot delete {name}.",
            f"it is being copied to {copy}, which does not have the data yet",
            Advice(
                Step("wait until that has ended", f"replctl list {copy}"),
                Step("or delete the unfinished copy", f"replctl delete {copy}"),
            ),
            code="SNAPSHOT_IN_USE" if snapshot else "VOLUME_IN_USE",
        )


def require_purgeable(view: ClusterView, volume: VolumeEntry) -> None:
    """Refuse to purge a live volume by its id, which its former replicas in a listing share."""
    if not (volume.is_deleted or volume.id in view.catalogue.strays):
        raise live_volume_refusal(volume.name, f"{volume.id:016x}")


def former_id(view: ClusterView, name: str, entry_id: int, node: str) -> int:
    """Return the id of the volume whose former replica on `node` is meant."""
    kept = {each.entry_id for place, each in view.kept() if (place, each.name) == (node, name)}
    if entry_id in kept:
        return entry_id
    if not entry_id and view.catalogue.named(name) is None:
        ids = kept | {each.id for each in view.catalogue.volumes.values() if each.name == name}
        _require_one(name, ids)
        if ids:
            return min(ids)
    return to_delete(view, name, entry_id, must_be_unique=False).id


def _require_one(name: str, ids: set[int]) -> None:
    if len(ids) > 1:
        why = f"{len(ids)} volumes have had that name"
        advice = "name one with --id ID:  replctl list --deleted"
        raise UsageError(f"Nothing of {name} was erased.", why, advice)


def tombstone(volume: VolumeEntry, deletion: Deletion) -> VolumeEntry:
    """Return the entry of a deleted volume. A repeated deletion can only add the purge."""
    if volume.is_deleted:
        purged = replace(volume.deletion or deletion, is_purged=True)
        return replace(volume, deletion=purged) if deletion.is_purged else volume
    mounted = tuple(groups.mounts_of(volume))
    lists = stand_ins(keys.parsed(volume).start) if list_history.has_had_services(volume) else ()
    return replace(
        volume,
        is_deleted=True,
        deletion=replace(deletion, was_unfilled=volume.is_unfilled, mounted=mounted, lists=lists),
        settings={},
        mounted=(),
        fork="",
        creation=None,
        retired=tuple(replace(each, generations=()) for each in volume.retired),
        trial=None,
        rejection=None,
        setbacks=(),
        relocation=None,
    )


def move(
    view: ClusterView,
    volume: VolumeEntry,
    leaving: str,
    to: str,
    device: str,
    random_id: RandomId,
    disk: str = "",
) -> VolumeEntry:
    """Begin to move a replica. Without `to` or `disk`, the placement chooses."""
    name, what = volume.name, f"Cannot move {volume.name} from {leaving}."
    for node in filter(None, (leaving, to)):
        placement.require_node(view, node)
    if (running := volume.move or volume.relocation) is not None:
        is_same = running.leaving == leaving and to in ("", running.newcomer.node)
        if is_same and disk in ("", running.newcomer.folder) and not running.is_cancelled:
            return volume
        why = f"it is moving from {running.leaving} to {running.newcomer.node}"
        raise Refused(what, why, f"wait, or:  replctl move {name} --cancel", code="VOLUME_BUSY")
    if leaving not in volume.nodes and to in ("", *volume.nodes):
        return volume
    if leaving == to and any(
        (each.node, each.folder) == (to, disk) for each in volume.replicas if disk
    ):
        return volume
    if leaving not in volume.nodes:
        why = f"its replicas are on {' and '.join(volume.nodes)}"
        raise NoSuchThing(what, why, "replctl list", code="NO_SUCH_PEER")
    if volume.creation is not None or volume.revival is not None:
        raise Refused(what, "it is being created", "replctl list", code="VOLUME_BUSY")
    staying = volume.nodes_without(leaving)
    replica = next(each for each in volume.replicas if each.node == leaving)
    report = _require_source(view, volume, replica)
    if (trouble := rebuilding.left_alone(view, volume, replica, report)) is not None:
        raise Refused(what, trouble.why, trouble.advice, code=trouble.code)
    if (refusal := placement.stranded_by(view, volume, leaving)) is not None:
        raise refusal
    if disk:
        placement.require_room_on(view, volume, to, disk)
    if disk and to == leaving:
        has_former = any(each.replica.node == to for each in volume.retired)
        if not (view.is_up(to) and view.reports[to].disks) or has_former:
            why = f"{to} is down, or still has a former replica"
            raise Refused(what, why, "replctl list", code="NO_PLACE")
    elif to:
        beside = placement.beside_of(view, staying)
        placement.require_able(view, volume, to, beside, is_device=bool(device))
    elif not (to := next(iter(placement.candidates_beside(view, volume, staying)), "")):
        raise placement.no_place_beside(view, volume, staying)
    old, newcomer = (
        view.report_of(name, replica),
        _replica(view, volume, to, device, random_id, disk),
    )
    is_in_sync = leaving in report.three.in_sync if volume.has_three else report.is_in_sync
    is_lost = not is_in_sync and (old is None or old.is_unusable)
    if volume.is_shrinking and not is_lost:
        advice = f"wait, or take that back:  replctl set {name} replicas=3"
        raise Refused(what, "it is changing to two replicas", advice, code="VOLUME_BUSY")
    if not is_lost and (copy := clones.made_from(view, volume, leaving)):
        why = f"{leaving} is copying it to {copy}"
        advice = f"wait until that has ended:  replctl list {copy}"
        raise Refused(what, why, advice, code="VOLUME_BUSY")
    ordered = Move(leaving, newcomer, is_lost, is_ordered=True)
    if to == leaving:
        return replace(volume, relocation=ordered, excluded="", setbacks=())
    return replace(volume, move=ordered, excluded="", setbacks=())


def _require_source(
    view: ClusterView, volume: VolumeEntry, leaving: PlacedReplica
) -> ReplicaReport:
    """Return the report of the staying replica that would fill the newcomer. Raises Refused.

    A usable replica does not move while another is lost. Of three, each of two lost ones may.
    """
    name = volume.name
    reports = {each.node: view.report_of(name, each) for each in volume.replicas}
    usable = {node: each for node, each in reports.items() if each and not each.is_unusable}
    staying = volume.nodes_without(leaving.node)
    sources = [usable[node] for node in staying if node in usable]
    lost = [node for node in staying if node not in usable]
    if sources and not (lost and leaving.node in usable):
        return max(sources, key=lambda each: each.is_serving)
    why = f"the replica that would stay, on {lost[0]}, is down or has failed"
    advice = f"replace that one:  replctl move {name} --from {lost[0]}"
    if leaving.node not in usable:
        why += f", like the one on {leaving.node}"
        advice = f"replctl list {name}"
    raise Refused(f"Cannot move {name} from {leaving.node}.", why, advice, code="PEER_NOT_IN_SYNC")


def cancel_move(volume: VolumeEntry) -> VolumeEntry:
    """End a move without its newcomer, unless that has joined. The primary begins no other."""
    is_recorded = any(not each.why for each in volume.setbacks[-1:])
    move = volume.move or volume.relocation
    if move is None or (move.is_cancelled and is_recorded):
        return volume
    return rebuilding.set_back(volume, "")


def without_setbacks(view: ClusterView, volume: VolumeEntry, node: str) -> VolumeEntry | None:
    """Let the primary try again to take the volume's replica from `node`."""
    if (volume := view.catalogue.current(volume)).is_deleted:
        return None
    return replace(volume, setbacks=tuple(s for s in volume.setbacks if s.leaving != node))


def set_state(view: ClusterView, node: str, state: NodeState) -> NodeEntry:
    """Drain, resume or remove a node."""
    placement.require_node(view, node)
    entry = view.catalogue.nodes[node]
    held = [each.name for each in view.catalogue.live if each.replica_on(node)]
    if state is NodeState.REMOVED and view.is_up(node) and entry.state is not state:
        what = f"Cannot remove {node}."
        if held:
            why = f"it runs, and has replicas, such as of {held[0]}"
            raise Refused(what, why, f"replctl node drain {node} --replicas", code="NODE_IN_USE")
        for name in leftovers.file_volumes(view, node):
            why = f"it runs, and its files define the volume {name}"
            advice: Steps = f"replctl import {name} && replctl node drain {node} --replicas"
            raise Refused(what, why, advice, code="NODE_IN_USE")
        for report in (view.reports[each] for each in view.reports if view.is_up(each)):
            for name in (r.name for r in report.replicas.values() if node in r.use.holders):
                advice = Step(f"unmount {name}, or", f"replctl detach {name}", node=node)
                raise Refused(what, f"it has {name} attached", advice, code="NODE_IN_USE")
    return replace(entry, state=state)


def set_disk(view: ClusterView, node: str, path: str, drain: DrainedDisk | None) -> NodeEntry:
    """Drain a disk, or resume it if `drain` is None."""
    if view.drain_of(node, path) is None:
        placement.require_disk(view, node, path)
    entry = view.catalogue.nodes[node]
    for volume in view.catalogue.live if drain else ():
        is_there = any((each.node, each.folder) == (node, path) for each in volume.replicas)
        old = [n for n in volume.nodes if n in view.reports and not view.are_upgraded([n])]
        if is_there and old:
            what, why = (
                f"Cannot drain {path} on {node}.",
                f"{old[0]} has {volume.name}, and runs release 0.3",
            )
            raise Refused(what, why, f"upgrade {old[0]}", code="PEER_TOO_OLD")
    drains = [each for each in entry.drained_disks if each.path != path] + (
        [drain] if drain else []
    )
    return replace(entry, drained_disks=tuple(sorted(drains, key=lambda each: each.path)))


def _imported_again(view: ClusterView, volume: VolumeEntry) -> VolumeEntry:
    """Return a volume of the catalogue, unless a node's files have another one of its name."""
    name = volume.name
    imported = {(each.node, each.backing) for each in volume.named_replicas if each.is_imported}
    for node in in_files(view, name):
        if (node, view.reports[node].files[name].backing) not in imported:
            why = f"the catalogue has another volume named {name} than the files of {node}"
            advice = f"give that one another name first:  replctl rename {name} NAME"
            raise Refused(f"Cannot import {name}.", why, advice, code="VOLUME_EXISTS")
    return volume


def take_over(view: ClusterView, name: str, random_id: RandomId) -> VolumeEntry:
    """Describe a volume of the files as an entry, so that the nodes keep it as it is."""
    if (volume := view.catalogue.named(name)) is not None:
        return _imported_again(view, volume)
    what, nodes = f"Cannot import {name}.", in_files(view, name)
    if not nodes:
        raise NoSuchThing(what, "no node of the cluster has it in its files", "replctl list")
    reports = [view.reports[node].replicas.get(name) for node in nodes if view.is_up(node)]
    ready = [each for each in reports if each and each.is_in_sync and each.peer in nodes]
    if len(nodes) != 2 or len(ready) != 2:
        why = f"it needs two replicas in sync on nodes with [cluster], and is on {', '.join(nodes)}"
        raise Refused(what, why, f"replctl status {name}", code="PEER_NOT_IN_SYNC")
    files = [view.reports[node].files[name] for node in nodes]
    one, other = (each.settings for each in files)
    if odd := sorted(key for key in {*one, *other} if one.get(key) != other.get(key)):
        why = f"{nodes[0]} and {nodes[1]} differ in: {', '.join(odd)}"
        advice = Step("give both the same values, then", "replctl config reload", where="each")
        raise Refused(what, why, advice, code="SETTING_REFUSED")
    replicas = tuple(
        PlacedReplica(node, random_id(), each.backing, each.is_device, is_imported=True)
        for node, each in zip(nodes, files, strict=True)
    )
    size_bytes, volume_id = ready[0].size_bytes, ready[0].volume_id
    return checked(view, VolumeEntry(random_id(), name, size_bytes, replicas, one, volume_id))
