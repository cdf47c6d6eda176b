"""The order that brings a kept replica back as a new volume. The functions raise ReplError."""

from __future__ import annotations

import os
from dataclasses import dataclass, replace
from typing import Any

from repl.cluster.catalogue import keys, orders, placement
from repl.cluster.catalogue.entries import NodeState, PlacedReplica, Revival, VolumeEntry
from repl.cluster.catalogue.placement import RandomId
from repl.cluster.catalogue.reports import ClusterView
from repl.cluster.catalogue.wastebasket import DiscardCause, Kept, Worth, file_suffix
from repl.messages.errors import NoSuchThing, Refused, UsageError


@dataclass(frozen=True, slots=True)
class Undelete:
    """The arguments of `undelete`."""

    name: str
    new_name: str
    #: The id of the deleted volume, or 0 for the last one of that name.
    entry_id: int = 0
    #: The node whose replica is to be used, or "" for the best.
    node: str = ""
    loses_data: bool = False


def _source_id(view: ClusterView, order: Undelete) -> int:
    """Return the id of the volume to bring back; 0 if none is known."""
    volumes = view.catalogue.volumes.values()
    times = {e.id: e.deletion.at_s for e in volumes if e.name == order.name and e.deletion}
    kept = [each for _node, each in view.kept() if each.name == order.name]
    times = {each.entry_id: each.since_s for each in kept} | times
    return order.entry_id or max(times, key=lambda each: (times[each], each), default=0)


def already_back(view: ClusterView, order: Undelete) -> VolumeEntry | None:
    """Return the volume that this order has made before. Refuse a name that another one has."""
    what, live = f"Cannot undelete {order.name}.", view.catalogue.named(order.new_name)
    if live is not None and live.origin and _source_id(view, order) in (0, live.origin):
        return live
    if live is not None or orders.in_files(view, order.new_name):
        why = f"the cluster has a volume named {order.new_name}"
        advice = f"give it another name:  replctl undelete {order.name} --as NAME"
        raise Refused(what, why, advice, code="VOLUME_EXISTS")
    return None


def taken_back(view: ClusterView, order: Undelete) -> VolumeEntry:
    """Return a stray entry as it is. Writing it makes it a volume of the cluster again."""
    stray = view.catalogue.strays.get(order.entry_id)
    if stray is None or stray.name != order.name:
        return orders.find(view, order.name, order.entry_id)
    if view.catalogue.named(stray.name) or orders.in_files(view, stray.name):
        why = f"the cluster has a volume named {stray.name}"
    elif order.new_name != stray.name or order.node:
        why = "a stray entry returns only with its name and its nodes"
    elif not (why := _why_displaced(view, stray)):
        return stray
    words = f"{stray.name} --id {stray.id:016x}"
    advice = f"replctl delete {words};  then:  replctl undelete {words} --as NAME"
    raise Refused(f"Cannot undelete {stray.name}.", why, advice, code="STRAY_ENTRY")


def _why_displaced(view: ClusterView, stray: VolumeEntry) -> str:
    """Return which backing or service of a stray a later volume has taken, or ""."""
    used = {(r.node, r.backing): e.name for e in view.catalogue.live for r in e.named_replicas}
    used |= {(n, f.backing): k for n, each in view.reports.items() for k, f in each.files.items()}
    for each in stray.placed:
        if user := used.get((each.node, each.backing)):
            return f"{user} has taken {each.backing} on {each.node}"
    try:
        keys.check(stray, view.catalogue.live)
    except UsageError as error:
        return error.why
    return ""


def choose(view: ClusterView, order: Undelete) -> tuple[str, Kept]:
    """Return the best kept replica, and its node."""
    name, what, listing = order.name, f"Cannot undelete {order.name}.", "replctl list --deleted"
    if order.node:
        placement.require_node(view, order.node)
    source_id = _source_id(view, order)
    copies = [
        (node, kept)
        for node, kept in view.kept()
        if (kept.entry_id, kept.name) == (source_id, name) and order.node in ("", node)
    ]
    copies.sort(key=lambda each: (list(Worth).index(each[1].worth), -each[1].counter, each[0]))
    lines = [
        f"the replica on {node} is {kept.worth.value}{'' if view.is_up(node) else ', and down'}"
        for node, kept in copies
    ]
    if (entry := view.catalogue.volumes.get(source_id)) is not None and entry.is_deleted:
        lines += [
            f"{each.node} is down, or has not put its replica away yet"
            for each in entry.replicas
            if not view.is_up(each.node) or view.report_of(name, each)
            if all(kept.id != each.id for _node, kept in copies)
        ]
    ready = [(node, kept) for node, kept in copies if view.is_up(node) and kept.worth.is_usable]
    if not ready:
        why = "\n".join(lines) or "no node keeps a replica of the last volume with that name"
        raise NoSuchThing(what, why, listing, code="NOT_KEPT")
    if ready[0][1].worth is not Worth.CURRENT and not order.loses_data:
        words = [f"--id {order.entry_id:016x}"] * bool(order.entry_id)
        words += [f"--from {order.node}"] * bool(order.node)
        words += [f"--as {order.new_name}"] * (order.new_name != name)
        advice = (
            f"bring back a node with a current replica; or lose the writes that the one on "
            f"{ready[0][0]} may lack:  replctl undelete {' '.join([name, *words])} --lose-data"
        )
        raise Refused(what, "\n".join(lines), advice, code="KEPT_NOT_CURRENT")
    return ready[0]


def revive(
    view: ClusterView, order: Undelete, node: str, kept: Kept, random_id: RandomId
) -> tuple[VolumeEntry, list[str]]:
    """Return the new volume, and a note for each setting that it does not get."""
    name, replica_id = order.new_name, random_id()
    file = os.path.join(os.path.dirname(kept.backing), name + file_suffix(replica_id))
    first = PlacedReplica(
        node, replica_id, kept.backing if kept.is_device else file, kept.is_device
    )
    for other in view.catalogue.live:
        if other.revival == Revival(node, kept.id) or any(
            (each.node, each.backing) == (node, first.backing) for each in other.placed
        ):
            what, why = f"Cannot undelete {order.name}.", f"{other.name} has taken that replica"
            raise Refused(what, why, "replctl list --deleted", code="BACKING_IN_USE")
    volume = VolumeEntry(
        random_id(),
        name,
        kept.size_bytes,
        (first,),
        {key: value for key, value in kept.settings.items() if key == "snapshot_dir"},
        volume_id=random_id(),
        filesystem=kept.filesystem,
        pvc=kept.pvc,
        origin=kept.entry_id,
        revival=Revival(node, kept.id),
    )
    if (old := view.catalogue.volumes.get(kept.entry_id)) is not None:
        volume = replace(volume, pvc=old.pvc)  # it may have changed since a retirement
    second, room_notes = _second_replica(view, volume, kept, random_id)
    volume = replace(volume, replicas=(first, second))
    settings, notes = _usable_settings(view, volume, kept)
    return replace(volume, settings=settings), room_notes + notes


def _second_replica(
    view: ClusterView, volume: VolumeEntry, kept: Kept, random_id: RandomId
) -> tuple[PlacedReplica, list[str]]:
    """Return the second replica of an undeleted volume, and notes for the operator.

    Prefer a former node, which is set up for the services, and its former device.
    The data comes back even if no node is fit for it, and a note then says so.
    """
    name, first, old = volume.name, volume.nodes[0], view.catalogue.volumes.get(kept.entry_id)
    others = [
        node
        for node in view.catalogue.nodes
        if node != first and node in view.reports and view.state_of(node) is not NodeState.REMOVED
    ]
    former = [node for node in (old.nodes if old else ()) if node in others]
    used = {(each.node, each.backing) for e in view.catalogue.live for each in e.named_replicas}
    for node, each in view.kept():
        is_twin = (each.entry_id, each.cause) == (
            kept.entry_id,
            DiscardCause.DELETED,
        ) and node in former
        if is_twin and each.is_device and (node, each.backing) not in used:
            return placement.new_replica(view, name, node, each.backing, random_id), []
    able = placement.candidates(view, volume, first)
    for node in (*(each for each in former if each in able), *able, *former, *others):
        why = placement.obstacle(view, volume, node, first)
        note = f"Its second replica goes to {node}, although {why}. To change that:  replctl move "
        notes = [f"{note}{name} --from {node}"] if why else []
        return placement.new_replica(view, name, node, "", random_id), notes
    raise placement.no_place(view, volume, first)


def _usable_settings(
    view: ClusterView, volume: VolumeEntry, kept: Kept
) -> tuple[dict[str, Any], list[str]]:
    settings, notes = dict(kept.settings), []
    services = settings.pop("start", [])
    services = services if isinstance(services, list) else [services]
    if settings.get("prefer") not in volume.nodes:
        settings.pop("prefer", None)
    old = view.catalogue.volumes.get(kept.entry_id)
    twins = [each for each in view.catalogue.live if kept.entry_id in (each.id, each.origin)]
    if twins and (services or settings.pop("backup", None)):
        settings.pop("backup", None)
        notes.append(f"Its services and backups stay off, because {twins[0].name} has them.")
        services = []
    for node in volume.nodes:
        for key, why in keys.refused_by(view.reports[node], volume.name, settings).items():
            del settings[key]
            notes.append(f"Its {key} stays off, because {node} does not accept it: {why}.")
    for count, service in enumerate(services):
        tried = settings | {"start": services[: count + 1]}
        try:
            orders.checked(view, replace(volume, settings=tried))
        except (Refused, UsageError) as error:
            # A later service depends on the earlier ones, as a database on its mount.
            off = ", ".join(map(keys.name_of, services[count:]))
            notes.append(f"These services stay off: {off}. {keys.name_of(service)}: {error.why}.")
            break
        settings = tried
    if "backup" in settings and old is not None and old.name == volume.name:
        notes.append("Its backups go on in a new line. The old ones stay.")
    return settings, notes
