"""The order that brings a kept replica back as a new volume. The functions raise ReplError."""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from repl.cluster.catalogue.model import chronology, groups, keys, owners
from repl.cluster.catalogue.model.entries import (
    NodeState,
    PlacedReplica,
    Provenance,
    Revival,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.model.wastebasket import (
    DiscardCause,
    Kept,
    Worth,
    file_suffix,
    heirs_of,
    spared_for,
)
from repl.cluster.catalogue.placement import placement, replica_count
from repl.cluster.catalogue.placement.placement import RandomId
from repl.cluster.catalogue.recovery import kept_copies
from repl.cluster.catalogue.recovery.kept_copies import Inventories, KeptCopy, Obstacle
from repl.cluster.catalogue.requests import orders
from repl.cluster.catalogue.requests.answers import Answer
from repl.config.services import list_digest
from repl.messages import units
from repl.messages.errors import NoSuchThing, Refused, UsageError
from repl.messages.settings import inline_toml
from repl.messages.steps import Advice, Step, Steps


@dataclass(frozen=True, slots=True)
class Undelete:
    """The arguments of `undelete`."""

    name: str
    new_name: str
    #: The id of one kept copy, or of the deleted volume. 0 for the last volume of that name.
    entry_id: int = 0
    #: The node whose replica is to be used, or "" for the best.
    node: str = ""
    loses_data: bool = False


@dataclass(frozen=True, slots=True)
class Choice:
    """The copy that an undelete uses, and the copies that may have data which it lacks."""

    chosen: KeptCopy
    spared: tuple[KeptCopy, ...]
    #: It has every write from before the deletion.
    is_current: bool
    #: The other copies that are certain to be no newer, whether or not they are spared.
    covered: tuple[KeptCopy, ...]

    @property
    def provenance(self) -> Provenance:
        """What the new volume's entry records of this choice."""
        spared = tuple(each.kept.id for each in self.spared)
        covered = tuple(each.kept.id for each in self.covered)
        return Provenance(self.chosen.node, self.chosen.kept.id, spared, covered)


def _source_ids(view: ClusterView, order: Undelete, kept: Sequence[Kept]) -> list[int]:
    """Return the id of the volume to bring back, or of each that it may be.

    kept: the replicas in all wastebaskets.
    """
    kept = [each for each in kept if each.name == order.name]
    volumes = [each for each in view.catalogue.volumes.values() if each.name == order.name]
    if order.entry_id:
        volume_ids = {replica.id: each.id for each in volumes for replica in each.named_replicas}
        volume_ids |= {each.id: each.entry_id for each in kept}
        return [volume_ids.get(order.entry_id, order.entry_id)]
    undone = {each.id for each in volumes if each.deletion and each.deletion.is_undo}
    tombstones = [each for each in volumes if each.is_deleted and each.id not in undone]
    deleted = {each.id for each in tombstones}
    times_s = {each.entry_id: each.since_s for each in kept if each.entry_id not in undone}
    if not deleted.isdisjoint(times_s):
        # The former replicas of a running namesake do not hide a deleted volume.
        running = {each.id for each in volumes if not each.is_deleted}
        times_s = {key: at_s for key, at_s in times_s.items() if key not in running}
    times_s |= {each.id: each.deletion.at_s for each in tombstones if each.deletion}
    superseded = deleted - {each.id for each in chronology.without_superseded(tombstones)}
    times_s = {key: at_s for key, at_s in times_s.items() if key not in superseded}
    last_s = max(times_s.values(), default=0)
    return sorted(key for key, at_s in times_s.items() if at_s == last_s)


def _source_id(view: ClusterView, order: Undelete, named: Sequence[KeptCopy]) -> int:
    """Return the id of the volume to bring back; 0 if none is known. Refuse to guess."""
    ids = _source_ids(view, order, [each.kept for each in named])
    # `_comparable` ranks a file without metadata among a volume's copies.
    known = [each for each in ids if each in view.catalogue.volumes]
    if len(known) < 2:
        return max(known or ids, default=0)
    lines = [f"it is not known which of {len(known)} volumes with that name was deleted last"]
    for volume in (view.catalogue.volumes[each] for each in known):
        size = units.format_size(volume.size_bytes)
        lines.append(f"{volume.id:016x} had {size} on {' and '.join(volume.nodes)}")
    advice = _as_choices(Step(f"choose {each:016x}", _with_id(order, each)) for each in known)
    raise Refused(f"Cannot undelete {order.name}.", "\n".join(lines), advice, code="KEPT_AMBIGUOUS")


def _is_made_by(view: ClusterView, order: Undelete, volume: VolumeEntry) -> bool:
    """Return whether the same request has made this volume before, of the same copy."""
    if not volume.origin:
        return False
    if (used := volume.provenance) is not None:
        if order.node not in ("", used.node):
            return False
        if order.entry_id == used.kept_id:
            return True
    return _names_origin(view, order, volume) and not _may_find_newer(view, order, volume)


def _names_origin(view: ClusterView, order: Undelete, volume: VolumeEntry) -> bool:
    """Return whether a request means the volume from which this one was undeleted."""
    if order.entry_id:
        return order.entry_id == volume.origin
    if ids := _source_ids(view, order, [each for _node, each in view.kept()]):
        return ids == [volume.origin]
    # The undelete has taken the last copy of a volume that still runs, or that has no entry.
    return view.catalogue.volumes.get(volume.origin, volume).name == order.name


def _may_find_newer(view: ClusterView, order: Undelete, volume: VolumeEntry) -> bool:
    """Return whether the request may choose a newer copy than the one that became `volume`."""
    origin = view.catalogue.volumes.get(volume.origin)
    others = {
        each.id
        for node, each in view.kept()
        if each.entry_id == volume.origin and order.node in ("", node)
    }
    if (used := volume.provenance) is not None:
        others -= {used.kept_id, *used.covered}
        if not others.isdisjoint(used.spared):
            return True
    if origin is None:
        return False
    return not chronology.replaces(volume, origin) if origin.is_deleted else bool(others)


def already_back(view: ClusterView, order: Undelete) -> VolumeEntry | None:
    """Return the volume that this order has made before. Refuse a name that another one has."""
    what, live = f"Cannot undelete {order.name}.", view.catalogue.named(order.new_name)
    if live is not None and _is_made_by(view, order, live):
        return live
    if live is not None or orders.in_files(view, order.new_name):
        why = f"the cluster has a volume named {order.new_name}"
        advice = f"give it another name:  {_under_another_name(order)}"
        raise Refused(what, why, advice, code="VOLUME_EXISTS")
    orders.require_released(view, order.new_name, what)
    return None


def _under_another_name(order: Undelete) -> str:
    """Return the same command with `--as NAME`. Without its options, it may use another copy."""
    command = f"replctl undelete {order.name}"
    if order.entry_id:
        command += f" --id {order.entry_id:016x}"
    if order.node:
        command += f" --from {order.node}"
    return f"{command} --as NAME{' --lose-data' if order.loses_data else ''}"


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
    advice = Advice(f"replctl delete {words}", Step("then", f"replctl undelete {words} --as NAME"))
    raise Refused(f"Cannot undelete {stray.name}.", why, advice, code="STRAY_ENTRY")


def _why_displaced(view: ClusterView, stray: VolumeEntry) -> str:
    """Return which backing or service of a stray a later volume has taken, or ""."""
    used = {(r.node, r.backing): e.name for e in view.catalogue.live for r in e.named_replicas}
    used |= {(n, f.backing): k for n, each in view.reports.items() for k, f in each.files.items()}
    for each in stray.placed:
        if user := used.get((each.node, each.backing)):
            return f"{user} has taken {each.backing} on {each.node}"
    for other in stray.mounted:
        return f"its services mount {other.name}, which may have another use by now"
    try:
        keys.check(stray, view.catalogue.live)
    except UsageError as error:
        return error.why
    return ""


def choose(view: ClusterView, order: Undelete, inventories: Inventories) -> Choice:
    """Return the newest copy of the volume, or the one that the operator has named.

    Refuse if the best copy that can be used now is not certain to be the newest one.
    """
    if order.node:
        placement.require_node(view, order.node)
    named = kept_copies.with_name(view, inventories, order.name)
    source_id = _source_id(view, order, named)
    volume = view.catalogue.volumes.get(source_id)
    copies = [each for each in _comparable(order, source_id, named) if not each.is_lost]
    if volume is not None and volume.name == order.name:
        copies += kept_copies.outstanding(view, inventories, volume, named)
    copies = kept_copies.ranked(copies)
    meant = [each for each in copies if _is_meant(order, each)]
    ready = [each for each in meant if each.is_ready and each.kept.entry_id == source_id]
    what = f"Cannot undelete {order.name}."
    listing = "\n".join(_describe(each, copies) for each in copies)
    if not ready:
        why = listing or "no node keeps a replica of the last volume with that name"
        if order.entry_id and not listing:
            why = f"no node keeps a copy of {order.name} with the id {order.entry_id:016x}"
        others = [each for each in named if each not in copies and not each.is_lost]
        advice = _advice_without_copy(order, copies, volume, others)
        raise NoSuchThing(what, why, advice, code="NOT_KEPT")
    best = ready[0]
    is_current = kept_copies.is_current(best, copies, volume)
    is_accepted = is_current or order.loses_data
    if not is_current and any(report.stores for report in view.reports.values()):
        listing += "\na backup may be newer (replctl backup list STORE)"
    if kept_copies.passed_over(best, meant):
        code = "KEPT_AMBIGUOUS" if is_accepted else "KEPT_NOT_CURRENT"
        raise Refused(what, listing, _advice_to_choose(order, copies, volume), code=code)
    if not is_accepted:
        advice = _advice_to_choose(order, copies, volume, best)
        raise Refused(what, listing, advice, code="KEPT_NOT_CURRENT")
    covered = tuple(each for each in copies if each is not best and kept_copies.covers(best, each))
    return Choice(best, tuple(kept_copies.to_spare(best, copies)), is_current, covered)


def _comparable(order: Undelete, source_id: int, named: Sequence[KeptCopy]) -> list[KeptCopy]:
    """Return the copies of one volume, and without an id also those that may belong to it.

    A file that no metadata and no entry describes has its own id in place of a volume's.
    """
    anonymous = {each.kept.id for each in named if each.kept.id == each.kept.entry_id}
    if order.entry_id:
        anonymous = set()
    if source_id in anonymous:
        return list(named)
    return [each for each in named if each.kept.entry_id in (source_id, *anonymous)]


def _is_meant(order: Undelete, copy: KeptCopy) -> bool:
    """Return whether a copy is among those to which `--id` and `--from` narrow the choice."""
    kept = copy.kept
    return order.entry_id in (0, kept.entry_id, kept.id) and order.node in ("", copy.node)


def _describe(copy: KeptCopy, copies: Sequence[KeptCopy]) -> str:
    """Return one line with all that is known of a copy."""
    kept = copy.kept
    facts = [kept.cause.value, f"its data is {kept.worth.value}"]
    if kept.counter:
        facts.append(f"generation {kept.counter}")
    if kept.cause is DiscardCause.FOUND:
        written = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(kept.since_s))
        facts.append(f"it has no metadata, and was last changed {written}")
    if copy.snapshots:
        facts.append(f"snapshots: {len(copy.snapshots)}")
    if copy.has_damage:
        facts.append("it has damaged blocks")
    for other in copies:
        is_newer = kept_copies.covers(other, copy) and not kept_copies.covers(copy, other)
        if is_newer and kept.worth is not Worth.INCOMPLETE:
            facts.append(f"{other.kept.id:016x} has all its writes")
            break
    if copy.obstacle is not None:
        facts.append(copy.obstacle.value)
    return f"{kept.id:016x} on {copy.node}: {', '.join(facts)}"


def _advice_without_copy(
    order: Undelete,
    copies: Sequence[KeptCopy],
    volume: VolumeEntry | None,
    others: Sequence[KeptCopy],
) -> Steps:
    """Return the way on if no copy that the request means can be used.

    others: the kept copies of the other volumes that had this name.
    """
    if any(each.is_ready for each in copies):
        return _advice_to_choose(order, copies, volume)
    absent = [each for each in copies if each.kept.worth is not Worth.INCOMPLETE]
    namesakes = [each.kept for each in others if each.kept.worth is not Worth.INCOMPLETE]
    if namesakes and not absent:
        last = max(namesakes, key=lambda each: (each.since_s, each.entry_id))
        return Advice(
            Step("other copies with that name are kept", f"replctl list {order.name} --deleted"),
            Step("for the last volume that has one", _with_id(order, last.entry_id)),
        )
    if not absent:
        return Advice(
            Step(f"no copy of {order.name} is kept", "replctl list --deleted"),
            Step(
                "if a store has a backup of it", f"replctl backup restore --all STORE {order.name}"
            ),
        )
    steps = _steps_to_reach(absent)
    steps += filter(None, map(_step_to_give_up, absent))
    return _as_choices(dict.fromkeys(steps))


def _as_choices(steps: Iterable[Step]) -> Advice:
    first, *others = steps
    return Advice(first, *(Advice(each).after("or") for each in others))


def _with_id(order: Undelete, wanted_id: int) -> str:
    """Return the command that brings back this copy, or this volume, under the requested name."""
    command = f"replctl undelete {order.name} --id {wanted_id:016x}"
    if order.new_name != order.name:
        command += f" --as {order.new_name}"
    return command


def _steps_to_reach(copies: Sequence[KeptCopy]) -> list[Step]:
    """Return what makes each of these copies usable, if it is not."""
    steps = []
    for copy in copies:
        node = copy.node
        action = {
            Obstacle.NODE_DOWN: f"bring back {node}",
            Obstacle.NODE_SILENT: f"wait until {node} answers",
            Obstacle.NOT_PUT_AWAY: f"wait until {node} has stopped its replica",
            Obstacle.UNMOUNTED: f"mount the disk of {copy.kept.backing} on {node}",
        }
        if copy.obstacle is not None:
            steps.append(Step(f"{action[copy.obstacle]}, and repeat the command", node=node))
    return list(dict.fromkeys(steps))


def _step_to_give_up(copy: KeptCopy) -> Step | None:
    """Return the step which declares that an absent copy is lost; None if it will return."""
    node = copy.node
    kept = copy.kept
    if copy.obstacle is Obstacle.NODE_DOWN:
        return Step(f"if {node} is lost for good", f"replctl node remove {node}", loses="its data")
    if copy.obstacle is not Obstacle.UNMOUNTED:
        return None
    command = f"replctl delete {kept.name} --purge --id {kept.id:016x} --confirm {kept.name}"
    if kept.worth is not Worth.MISSING:  # no wastebasket lists it
        command = f"replctl disk mark {node} {shlex.quote(os.path.dirname(kept.backing))}"
    return Step(f"if that disk of {node} is lost for good", command, loses="its copy")


def _advice_to_choose(
    order: Undelete,
    copies: Sequence[KeptCopy],
    volume: VolumeEntry | None,
    meant: KeptCopy | None = None,
) -> Advice:
    """Return a command for each usable copy that no earlier one covers, and for the `meant` one.

    A copy that is absent and may be newer is named first.
    """
    offered: list[KeptCopy] = []
    for copy in copies if meant is None else [*kept_copies.passed_over(meant, copies), meant]:
        is_covered = any(kept_copies.covers(each, copy) for each in offered)
        if copy.is_ready and (copy is meant or not is_covered):
            offered.append(copy)
    steps = _steps_to_reach(kept_copies.passed_over(offered[0], copies))
    for copy in offered:
        command = _with_id(order, copy.kept.id)
        if kept_copies.is_current(copy, copies, volume):
            steps.append(Step(f"use the copy on {copy.node}", command))
        else:
            steps.append(
                Step(
                    f"use the copy on {copy.node}",
                    f"{command} --lose-data",
                    loses="the writes that it may lack",
                )
            )
    return _as_choices(steps)


def revive(
    view: ClusterView,
    order: Undelete,
    choice: Choice,
    kept: Kept,
    random_id: RandomId,
    *,
    is_suspected: bool = False,
) -> tuple[VolumeEntry, list[str]]:
    """Return the new volume, and notes on the spared copies and the settings that it does not get.

    kept: the chosen copy as its node has reserved it, with its settings.
    is_suspected: the copy `predates_restore`, or one of its `relatives` `may_have_followed`.
    """
    node = choice.chosen.node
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
        provenance=choice.provenance,
        revival=Revival(node, kept.id),
    )
    if (old := view.catalogue.volumes.get(kept.entry_id)) is not None:
        volume = replace(volume, pvc=old.pvc)  # it may have changed since a retirement
    volume, room_notes = _with_further_replica(view, volume, kept, random_id)
    if old is not None and old.wanted_replicas == 3:
        volume, third_notes = _with_third_replica(view, volume, kept, random_id)
        room_notes += third_notes
    twins = _twins(view, volume, kept, choice.is_current)
    settings, notes = _usable_settings(view, volume, kept, twins)
    if twins:
        volume = replace(volume, provenance=replace(choice.provenance, is_second_copy=True))
    family = [each for each in (old, *twins) if each is not None]
    # A copy from before an activation is still a standby.
    if twins and (is_suspected or any(each.standby or each.standby_counter for each in family)):
        _require_not_following(view, order, node)
    if twins and any(each.standby for each in family):
        cause = f"{twins[0].name} is another copy of the same one"
        advice = f"To make it one:  replctl backup follow STORE SOURCE {name}"
        notes.append(f"It is no standby, because {cause}. {advice}")
    try:
        label = owners.last_label(view.catalogue, kept.entry_id)
        volume = owners.labelled(view.catalogue, volume, label)
    except Refused as refusal:
        advice = f"To give it another:  replctl set {name} --owner LABEL"
        notes.append(f"It has no owner's label, because {refusal.why}. {advice}")
    if not choice.is_current and (store := kept.settings.get("backup", {}).get("store")):
        notes.append(f"A backup may be newer than this copy:  replctl backup list {store}")
    return replace(volume, settings=settings), [*_spared_notes(view, choice), *room_notes, *notes]


def _require_not_following(view: ClusterView, order: Undelete, node: str) -> None:
    """Refuse a standby's second copy on a node whose release would go on updating it."""
    if view.lacking_standbys([node]):
        why = f"this copy may be a standby, which the release of {node} would overwrite"
        raise Refused(f"Cannot undelete {order.name}.", why, f"upgrade {node}", code="PEER_TOO_OLD")


def _spared_notes(view: ClusterView, choice: Choice) -> list[str]:
    notes = []
    for copy in choice.spared:
        note = f"The copy {copy.kept.id:016x} on {copy.node} may have data that this one lacks."
        if view.older_than_0_5([copy.node]):
            note += f" It expires as usual unless you upgrade {copy.node}:"
        else:
            note += " It is kept until you erase it:"
        notes.append(f"{note}  replctl list {copy.kept.name} --deleted")
    return notes


def _with_third_replica(
    view: ClusterView, pair: VolumeEntry, kept: Kept, random_id: RandomId
) -> tuple[VolumeEntry, list[str]]:
    """Return an undeleted volume with its third replica, or with a note on why it has only two."""
    try:
        replica_count.require_upgraded(view, pair.name)
        # A former replica may be from a time when the volume was a pair.
        replica_count.require_compatible(replace(pair, settings=kept.settings))
        return _with_further_replica(view, pair, kept, random_id)
    except Refused as refusal:
        why = "; ".join(refusal.why.splitlines())
        advice = f"To add the third later:  replctl set {pair.name} replicas=3"
        return pair, [f"It has two replicas, not three: {why}. {advice}"]


def _with_further_replica(
    view: ClusterView, volume: VolumeEntry, kept: Kept, random_id: RandomId
) -> tuple[VolumeEntry, list[str]]:
    """Return an undeleted volume with one more replica, and notes for the operator.

    Prefer a former node, which is set up for the services, and its former device.
    The data comes back even if no node is fit for it, and a note then says so.
    """
    name = volume.name
    old = view.catalogue.volumes.get(kept.entry_id)

    def with_replica(node: str, device: str) -> VolumeEntry:
        replica = placement.new_replica(view, volume, node, device, random_id)
        return replace(volume, replicas=(*volume.replicas, replica))

    others = [
        node
        for node in view.catalogue.nodes
        if node not in volume.nodes and node in view.reports
        if view.state_of(node) is not NodeState.REMOVED
    ]
    former = [node for node in (old.nodes if old else ()) if node in others]
    used = {(each.node, each.backing) for e in view.catalogue.live for each in e.named_replicas}
    assert volume.provenance is not None
    for node, each in view.kept():
        if each.id in volume.provenance.spared or spared_for(each, view.catalogue):
            continue
        is_twin = (each.entry_id, each.cause) == (
            kept.entry_id,
            DiscardCause.DELETED,
        ) and node in former
        if is_twin and each.is_device and (node, each.backing) not in used:
            return with_replica(node, each.backing), []
    able = placement.candidates_beside(view, volume, volume.nodes)
    which = "second" if len(volume.replicas) == 1 else "third"
    for node in (*(each for each in former if each in able), *able, *former, *others):
        why = placement.obstacle(view, volume, node, placement.beside_of(view, volume.nodes))
        note = f"Its {which} replica goes to {node}, although {why}. To change that:  replctl move "
        notes = [f"{note}{name} --from {node}"] if why else []
        return with_replica(node, ""), notes
    raise placement.no_place_beside(view, volume, volume.nodes)


def relatives(view: ClusterView, kept: Kept) -> list[VolumeEntry]:
    """Return a kept copy's volume if that still exists, and those that were undeleted from it."""
    found = [each for each in view.catalogue.live if kept.entry_id in (each.id, each.origin)]
    return found + [each for each in heirs_of(kept, view.catalogue) if each not in found]


def predates_restore(view: ClusterView, copy: KeptCopy) -> bool:
    """Return whether a copy's volume was lost and restored since, and so has forgotten its past."""
    if copy.history is None:
        return False
    entry_id = copy.kept.entry_id
    own = view.catalogue.volumes.get(entry_id)
    if own is not None and own.volume_id not in (0, copy.history.volume_id):
        return True
    return any(each.former_volume_ids for each in relatives(view, copy.kept) if each.id != entry_id)


def may_have_followed(view: ClusterView, answers: Iterable[Answer | None]) -> bool:
    """Return False only if a volume's nodes tell that it has never been a standby.

    An activation begins a root that is no volume's id, and an undelete passes that root on. So an
    undeleted volume's id is a root only after a restore, which has forgotten the volume's past.
    """
    volumes = (each for each in view.catalogue.volumes.values() if not each.origin)
    first_lines = {each for it in volumes for each in (it.volume_id, *it.former_volume_ids)}
    telling = [each for each in answers if each and (each.is_standby or each.root_line)]
    return not telling or any(it.is_standby or it.root_line not in first_lines for it in telling)


def _twins(
    view: ClusterView, volume: VolumeEntry, kept: Kept, is_current: bool
) -> list[VolumeEntry]:
    """Return the other copies of the volume that keep its services and schedules off."""
    twins = relatives(view, kept)
    if not is_current or volume.name != kept.name:
        return twins
    # The volume itself returns. A copy that was undeleted only to be read does not replace it.
    return [
        each
        for each in twins
        if each.id == kept.entry_id or each.settings.get("start") or each.settings.get("backup")
    ]


def _usable_settings(
    view: ClusterView, volume: VolumeEntry, kept: Kept, twins: Sequence[VolumeEntry]
) -> tuple[dict[str, Any], list[str]]:
    settings, notes = dict(kept.settings), []
    services = settings.pop("start", [])
    services = services if isinstance(services, list) else [services]
    if settings.get("prefer") not in volume.nodes:
        settings.pop("prefer", None)
    old = view.catalogue.volumes.get(kept.entry_id)
    # The schedule would delete the snapshots for whose sake the copy was kept.
    if twins and settings.pop("snapshots", None):
        cause = f"{twins[0].name} is another copy of the same volume"
        notes.append(f"Its schedule of snapshots stays off, because {cause}.")
    if twins and (services or settings.pop("backup", None)):
        settings.pop("backup", None)
        cause = f"{twins[0].name} is another copy of the same volume"
        notes.append(f"Its services and backups stay off, because {cause}.")
        services = []
    elif missed := _missed_changes(old, services):
        settings.pop("backup", None)
        cause = f"the `start` list of this copy is outdated: it lacks {' and '.join(missed)}"
        notes.append(f"Its services and backups stay off, because {cause}. Set them again.")
        services = []
    for node in volume.nodes:
        for key, why in keys.refused_by(view.reports[node], volume.name, settings).items():
            del settings[key]
            notes.append(f"Its {key} stays off, because {node} does not accept it: {why}.")
    for count, service in enumerate(services):
        tried = settings | {"start": services[: count + 1]}
        if why := _why_off(view, replace(volume, settings=tried)):
            # A later service depends on the earlier ones, as a database on its mount.
            off = ", ".join(map(keys.name_of, services[count:]))
            notes.append(f"These services stay off: {off}. {keys.name_of(service)}: {why}.")
            break
        settings = tried
    mounts = _mounted_by(services)
    if mounts and (schedule := settings.pop("backup", None)):
        # A backup without those volumes would take the place of the last whole set as `latest`.
        cause = f"its backups would lack {' and '.join(mounts)}"
        command = shlex.join(["replctl", "set", volume.name, f"backup={inline_toml(schedule)}"])
        notes.append(f"Its backups stay off, because {cause}. After the mounts, run:  {command}")
    if "backup" in settings and old is not None and old.name == volume.name:
        notes.append("Its further backups begin a new fork. The old ones stay.")
    return settings, notes


def _mounted_by(services: Sequence[Any]) -> list[str]:
    return [each["volume"] for each in services if isinstance(each, dict) and "volume" in each]


def _missed_changes(old: VolumeEntry | None, services: Sequence[Any]) -> list[str]:
    """Return what a kept list lacks of the one from before the deletion.

    A node without etcd still replicates, so its copy can have newer data than settings.
    """
    if old is None or old.deletion is None:
        return []
    missed = [name for name in old.deletion.mounted if name not in _mounted_by(services)]
    start = keys.parsed(keys.with_services(old, services)).start
    # A node keeps no list that it knows to be outdated.
    allowed = old.deletion.lists if start else old.deletion.lists[-1:]
    if allowed and list_digest(start) not in allowed:
        return missed or ["the last change"]
    return missed


def _why_off(view: ClusterView, volume: VolumeEntry) -> str:
    """Return why an undeleted volume cannot have these services, or ""."""
    for name in groups.mounts_of(volume):
        return f"it mounts {name}, which may have changed or got another use since the deletion"
    try:
        orders.checked(view, volume)
    except (Refused, UsageError) as error:
        return error.why
    return ""
