"""The next step for a volume that no node serves.

`advise` decides it from all nodes' reports, so every node gives the same step. It offers the copies
of the data in this order: a replica, a replica that may return, the wastebasket, and a backup.
A step that gives up a copy which may be newer says so. docs/internals/catalogue.md has the rules.
"""

from __future__ import annotations

import enum
import itertools
import shlex
import time
from dataclasses import dataclass, replace
from typing import Any, Final

from repl.cluster.catalogue.model import groups
from repl.cluster.catalogue.model.entries import NodeState, Standby, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    NEEDS_LOSE_DATA,
    NEEDS_PEER_DEAD,
    ClusterView,
    ReplicaReport,
)
from repl.cluster.catalogue.model.wastebasket import Kept, Worth
from repl.cluster.catalogue.placement import rebuilding
from repl.cluster.catalogue.recovery import last_of_three, restoring, survivors
from repl.cluster.catalogue.recovery.survivors import Condition, Survivor
from repl.messages.errors import Refused
from repl.messages.steps import Advice, Step
from repl.messages.wording import HALF_COPIED_LOSS

#: The errors of a backing that `adopt --discard` replaces.
_DISCARDABLE: Final = ("BACKING_FOREIGN", "BACKING_SIZE", "METADATA_CORRUPT")


class State(enum.Enum):
    """Where the volume's data is to come from."""

    REPLICA = "replica"
    #: A node or a disk must return or be given up first.
    WAITING = "waiting"
    WASTEBASKET = "wastebasket"
    BACKUP = "backup"
    #: A restore from a backup has begun, and has not finished.
    RESTORING = "restoring"
    NO_COPY = "no-copy"


@dataclass(frozen=True, slots=True)
class Recovery:
    """Why no node serves a volume, and the ways on. The one that loses least is first."""

    state: State
    why: str
    ways: tuple[Step | Advice, ...]
    #: The node of the best replica, if the first of `ways` is that replica's own advice.
    quoted_node: str = ""

    @property
    def advice(self) -> Advice:
        return Advice(*self.ways)

    def to_json(self) -> dict[str, Any]:
        """Return `recovery` of the listing and of the status."""
        commands = [each for each in self.ways if isinstance(each, Step) and each.command]
        return {
            "state": self.state.value,
            "why": self.why,
            **self.advice.to_json(),
            "steps": [{"node": each.node, "command": each.command} for each in commands],
        }


def advise(view: ClusterView, volume: VolumeEntry) -> Recovery | None:
    """Return the way to a volume that serves; None if it serves, or needs no recovery."""
    found = survivors.of_volume(view, volume)
    if volume.restored_backup:
        return _finish_restore(view, volume, found)
    if volume.creation is not None or volume.is_deleted:
        return None
    if volume.revival is not None and view.is_up(volume.revival.node):
        return None
    if view.primaries_of(volume) or _is_up_to_the_pair(volume, found):
        return None
    left = [each for each in found if not each.condition.is_gone]
    why = _why(found)
    if not left:
        return _without_replicas(view, volume, found, why)
    if idle := _having(left, Condition.STOPPED, Condition.RETURNED):
        return Recovery(State.REPLICA, why, tuple(_start(volume, each) for each in idle))
    if whole := _having(left, Condition.WHOLE):
        if volume.has_three:
            return _promote_one_of_three(view, volume, found, why)
        return _promote(view, volume, whole[0], found, why)
    if nameless := _having(left, Condition.NO_METADATA):
        return Recovery(State.REPLICA, why, _adopt(view, volume, nameless, found))
    awaited = [each for each in left if each.condition is not Condition.HALF_COPIED]
    if len(left) > 1 and awaited and all(map(_has_failed, awaited)):
        repairs = [_repair(volume, each) for each in awaited]
        return Recovery(State.WAITING, why, (*repairs, *_accept_half_copied(view, volume, left)))
    if awaited:
        steps = [step for each in awaited for step in _return_or_give_up(volume, each)]
        return Recovery(State.WAITING, why, (*steps, *_salvage(view, volume)))
    return Recovery(State.REPLICA, why, _accept_half_copied(view, volume, left))


def require_lost(view: ClusterView, volume: VolumeEntry) -> None:
    """Raise Refused unless a backup is the only copy of the volume's data that can be left."""
    what = f"{volume.name} is not restored, and nothing is changed."
    advice = advise(view, volume)
    if advice is None:
        why = "it is not lost: a replica has its data, or is getting it"
        raise Refused(what, why, f"replctl status {volume.name}", code="VOLUME_NOT_LOST")
    if advice.state not in (State.BACKUP, State.NO_COPY, State.RESTORING):
        why = f"newer data than the backup's may be left: {advice.why}"
        raise Refused(what, why, advice.advice, code="VOLUME_NOT_LOST")


def _having(found: list[Survivor], *conditions: Condition) -> list[Survivor]:
    return [each for each in found if each.condition in conditions]


def _is_up_to_the_pair(volume: VolumeEntry, found: list[Survivor]) -> bool:
    """Return whether no replica is better than the other, or one is about to serve."""
    reports = [each.report for each in found]
    if any(each.is_switching or each.is_peer_primary for each in reports):
        return True
    whole = [each.report for each in _having(found, Condition.WHOLE)]
    if volume.has_three:
        # A split-brain with a node that is down is none that two nodes could resolve.
        are_paired = sum(each.is_in_sync and not each.three.is_follower for each in whole) > 1
        return are_paired or sum(each.has_diverged for each in whole) > 1
    is_in_sync = sum(each.is_in_sync for each in whole) > 1
    return is_in_sync or (len(whole) > 1 and any(each.has_diverged for each in whole))


def _why(found: list[Survivor]) -> str:
    clauses = []
    for each in found:
        clause = f"the replica on {each.node} {each.condition.value}"
        if each.condition is Condition.UNUSABLE:
            report = each.report
            clause += f" ({report.trouble.why if report.trouble else report.health.sentence})"
        clauses.append(clause)
    return f"no node serves it: {'; '.join(clauses)}"


# A replica has data.


def _start(volume: VolumeEntry, idle: Survivor) -> Step:
    start = f"replctl volume start {volume.name}"
    if idle.condition is Condition.STOPPED:
        return Step("", start, idle.node)
    return Step("", f"replctl volume stop {volume.name} && {start}", idle.node)


def _has_failed(survivor: Survivor) -> bool:
    return survivor.condition is Condition.UNUSABLE and survivor.report.has_failed


def _repair(volume: VolumeEntry, failed: Survivor) -> Step:
    words = "repair the disk or free its space, and restart the volume"
    return replace(_start(volume, failed), words=words)


def _own_step(survivor: Survivor) -> Advice:
    """Return the advice that the replica's own status gives."""
    report = survivor.report
    if report.trouble is not None:
        return report.trouble.advice
    return report.health.advice.on(survivor.node)


def _promote(
    view: ClusterView, volume: VolumeEntry, best: Survivor, found: list[Survivor], why: str
) -> Recovery:
    name = volume.name
    report = best.report
    others = [each for each in found if each is not best]
    other_copies = _other_copies(view, volume)
    if (stranded := _stranded(view, volume)) is not None:
        return Recovery(State.REPLICA, stranded.why, (stranded.advice, *other_copies))
    if report.takeover.is_promotable:
        return Recovery(State.REPLICA, why, (Step("", f"replctl promote {name}", best.node),))
    if not (option := _option_to_force(best, others)):
        why = f"no node serves it: {report.health.sentence}".rstrip(": ")
        return Recovery(State.REPLICA, why, (_own_step(best), *other_copies), best.node)
    rivals = [each for each in others if not each.condition.is_gone]
    # Nothing that an operator could do to an inconsistent replica would bring its data back.
    awaited = [each for each in rivals if each.condition is not Condition.HALF_COPIED]
    force = _force(f"replctl promote {name} {option}", best, awaited, others)
    steps = [*map(_bring_back, awaited), force]
    steps += [_adopt_step(view, volume, e, found) for e in _having(rivals, Condition.NO_METADATA)]
    return Recovery(State.REPLICA, why, (*steps, *other_copies))


def _promote_one_of_three(
    view: ClusterView, volume: VolumeEntry, found: list[Survivor], why: str
) -> Recovery:
    name = volume.name
    whole = {each.node: each for each in _having(found, Condition.WHOLE)}
    best = whole[last_of_three.best_of({node: each.report for node, each in whole.items()})]
    if best.report.takeover.is_promotable:
        return Recovery(State.REPLICA, why, (Step("", f"replctl promote {name}", best.node),))
    others = [each for each in found if each is not best]
    lacking = [each for each in others if each.node not in whole]
    awaited = [
        each
        for each in lacking
        if not each.condition.is_gone and each.condition is not Condition.HALF_COPIED
    ]
    other_copies = _other_copies(view, volume)
    staleness = last_of_three.why_stale(view, best, others)
    option = last_of_three.option_to_force(best, others, is_stale=bool(staleness))
    if not option:
        # The replica's own step names its peer, but cannot tell what has become of the third.
        returns = [_bring_back(each) for each in awaited if each.node != best.report.peer]
        why = f"no node serves it: {best.report.health.sentence}".rstrip(": ")
        steps: list[Step | Advice] = [*returns, _own_step(best), *other_copies]
        return Recovery(State.REPLICA, why, tuple(steps), "" if returns else best.node)
    if best.report.three.is_follower:
        why += f"; {best.node} is the follower, which only an operator can promote"
    if staleness:
        why += f"; {staleness}, so it may lack writes"
    force = _force_one_of_three(
        f"replctl promote {name} {option}", best, awaited, lacking or others
    )
    steps = [*map(_bring_back, awaited), force]
    steps += [_adopt_step(view, volume, e, found) for e in _having(awaited, Condition.NO_METADATA)]
    return Recovery(State.REPLICA, why, (*steps, *other_copies))


def _force_one_of_three(
    command: str, best: Survivor, awaited: list[Survivor], lacking: list[Survivor]
) -> Step:
    """Return the step whose command passes over the `lacking` replicas."""
    if not awaited:
        return _force(command, best, [], lacking)
    words = "if that is not possible"
    if down := [each.node for each in _having(awaited, Condition.NODE_DOWN)]:
        # Two nodes that are only cut off may be serving.
        words += f", power off {' and '.join(down)}, and then"
    return Step(words, command, best.node, loses=f"any writes that only {_names(lacking)} has")


def _stranded(view: ClusterView, volume: VolumeEntry) -> Trouble | None:
    """Return the advice for a move whose primary is down, unless an operator has given that up."""
    if volume.move is None or view.state_of(volume.staying) is NodeState.REMOVED:
        return None
    return rebuilding.stranded(view, volume)


def _option_to_force(best: Survivor, others: list[Survivor]) -> str:
    """Return the option that `promote` needs; "" if the replica's own advice is the better one."""
    report = best.report
    if report.takeover.promotion not in (*NEEDS_PEER_DEAD, *NEEDS_LOSE_DATA):
        return ""
    peers = [each.condition for each in others if each.node == report.peer]
    if Condition.WHOLE in peers or Condition.OPENING in peers:
        return ""  # their handshake may settle it without a loss
    if _awaits_former_peer(report):
        return ""  # the writes at stake are on a node that the entry no longer names
    # `--peer-dead` is refused for a peer that connects, as a blank or a half-copied one does.
    is_peer_alive = Condition.BLANK in peers or Condition.HALF_COPIED in peers
    if report.takeover.promotion in NEEDS_LOSE_DATA or report.has_diverged or is_peer_alive:
        return f"--lose-data {report.name}"
    if Condition.NODE_DOWN in peers:
        return ""  # the replica knows what keeps it from taking over by itself
    return f"--peer-dead {report.peer}"


def _awaits_former_peer(report: ReplicaReport) -> bool:
    """Return whether the replica asks for `--peer-dead` with another node than its present peer."""
    promotion = ["replctl", "promote", report.name, "--peer-dead"]
    commands = [each.command.split() for each in report.health.advice]
    return any(words[:-1] == promotion and words[-1] != report.peer for words in commands)


def _other_copies(view: ClusterView, volume: VolumeEntry) -> list[Step]:
    """Return the steps to the copies that a forced replica passes over. They stay as they are."""
    steps = _salvage(view, volume)
    if (store := _store_of(view, volume)) and volume.standby is None:
        words = "a backup may have writes that a forced replica lacks, and can still be restored"
        steps.insert(0, Step(words, f"replctl backup list {shlex.quote(store)}"))
    return steps


def _force(command: str, best: Survivor, rivals: list[Survivor], others: list[Survivor]) -> Step:
    """Return the step whose command passes over the other replicas."""
    if not rivals:
        loses = f"any writes that only {_names(others)} had"
        return Step("serve this replica", command, best.node, loses=loses)
    loses = f"any writes that only {_names(rivals)} has"
    return Step("if that is not possible", command, best.node, loses=loses)


def _names(found: list[Survivor]) -> str:
    return " or ".join(each.node for each in found)


def _adopt(
    view: ClusterView, volume: VolumeEntry, nameless: list[Survivor], found: list[Survivor]
) -> tuple[Step, ...]:
    awaited = [
        _bring_back(each)
        for each in found
        if not each.condition.is_gone
        if each.condition not in (Condition.NO_METADATA, Condition.HALF_COPIED)
    ]
    adoptions = [_adopt_step(view, volume, each, found) for each in nameless]
    if volume.standby is not None:
        words = "to restore the standby from its store, first discard that backing"
        return (*awaited, *(_discard(volume, words, each.node) for each in nameless), *adoptions)
    words = "or, to use an older copy or a backup, first discard that backing"
    discards = [_discard(volume, words, each.node) for each in nameless]
    return (*awaited, *adoptions, *_other_copies(view, volume), *discards)


def _adopt_step(
    view: ClusterView, volume: VolumeEntry, nameless: Survivor, found: list[Survivor]
) -> Step:
    name = volume.name
    others = [each for each in found if each is not nameless]
    words = f"to use the backing on {nameless.node} as it is, which may be outdated or half copied"
    if volume.move is not None and nameless.replica == volume.move.newcomer:
        words += " (a move was still filling it)"
    rivals = [each.node for each in others if not each.condition.is_gone]
    rivals += [node for node, each in _kept(view, volume) if each.worth.is_usable]
    if volume.standby is not None:
        words += ", as an ordinary volume whose services and backups start beside its source's"
    # `adopt` takes only a blank replica or a removed node as evidence that no data is there.
    needs_force = rivals or _having(others, Condition.ERASED) or volume.retired
    options = f" --lose-data --confirm {name}" if needs_force else ""
    names = " or ".join(dict.fromkeys(rivals)) or "a former replica"
    loses = f"any writes that only {names} has" if needs_force else ""
    return Step(words, f"replctl volume adopt {name}{options}", nameless.node, loses=loses)


def _accept_half_copied(
    view: ClusterView, volume: VolumeEntry, left: list[Survivor]
) -> tuple[Step, ...]:
    name = volume.name
    best, *others = left
    promote = f"replctl promote {name} --lose-data {name} --accept-half-copied"
    accept = Step("serve it as it is", promote, best.node, loses=HALF_COPIED_LOSS)
    # A replica whose disk has failed keeps no history, so the others count as unrelated to it.
    resync = f"replctl resync {name} --full --from {best.node}"
    words = "then, unless it resyncs by itself, overwrite the other replica"
    overwrites = [Step(words, resync, each.node, loses="its writes") for each in others]
    words = "or, to use an older copy or a backup, first discard this last replica"
    return (
        accept,
        *overwrites,
        _discard(volume, words, best.node),
        *_other_copies(view, volume),
    )


# A replica may still have data.


def _bring_back(survivor: Survivor) -> Step:
    node = survivor.node
    replica = survivor.replica
    if survivor.is_behind_former:
        words = "end the use of the earlier volume of this name. To see what uses it"
        return Step(words, "replctl status", node)
    action = {
        Condition.NODE_DOWN: f"bring back {node}",
        Condition.UNMOUNTED: f"mount the disk {replica.folder} on {node}",
        Condition.DETACHED: f"connect or mount {replica.backing} on {node}",
        Condition.OPENING: f"wait until {node} has opened its replica",
    }.get(survivor.condition, f"repair the replica on {node}")
    return Step(f"{action}, which may have the newest data", node=node)


def _return_or_give_up(volume: VolumeEntry, survivor: Survivor) -> list[Step | Advice]:
    node = survivor.node
    back = _bring_back(survivor)
    if survivor.is_behind_former:
        return [back]
    if survivor.condition is Condition.NODE_DOWN:
        return [back, _remove(node)]
    if survivor.condition is Condition.UNMOUNTED:
        words = "if that disk is lost for good, mount an empty one there"
        mark = f"replctl disk mark {node} {shlex.quote(survivor.replica.folder)}"
        return [back, Step(words, mark, loses="that disk's data")]
    if survivor.condition is Condition.DETACHED:
        words = "if it is lost for good, put a new disk in its place"
        return [back, _discard(volume, words, node)]
    if survivor.condition is Condition.OPENING:
        return [back, Step("if that lasts, see why", f"replctl events {volume.name}", node)]
    trouble = survivor.report.trouble
    if trouble is not None and trouble.code in _DISCARDABLE:
        words = "if that backing has none of the data"
        return [_own_step(survivor), _discard(volume, words, node)]
    return [_own_step(survivor)]


def _remove(node: str) -> Step:
    # The command would wait in vain for the rebuild of a volume that no node serves.
    command = f"replctl node remove {node} --background"
    return Step(f"if {node} is lost for good", command, loses="its data")


def _discard(volume: VolumeEntry, words: str, node: str) -> Step:
    command = f"replctl volume adopt {volume.name} --discard --lose-data --confirm {volume.name}"
    return Step(words, command, node, loses="whatever that replica holds")


# No replica has data.


def _kept(view: ClusterView, volume: VolumeEntry) -> list[tuple[str, Kept]]:
    """Return the wastebaskets' copies that may be of this volume, the newest first.

    A file that no metadata describes has its own id in place of a volume's, and only the name that
    its volume had when the file was made.
    """
    found = [
        (node, kept)
        for node, kept in view.kept()
        if (volume.has_had(kept.name) and kept.entry_id in (volume.id, kept.id))
        or _is_left_by_undelete(view, volume, kept)
        if not survivors.is_kept_gone(view, node, kept)
    ]
    return sorted(found, key=lambda each: (-each[1].counter, -each[1].since_s))


def _is_left_by_undelete(view: ClusterView, volume: VolumeEntry, kept: Kept) -> bool:
    """Return whether a copy is of the deleted volume from which only this one was undeleted."""
    if kept.entry_id != volume.origin:
        return False
    others = (each for each in view.catalogue.live if each.id != volume.id)
    return not any(volume.origin in (each.id, each.origin) for each in others)


def _undelete(words: str, kept: Kept, wanted_id: int, new_name: str) -> Step:
    """Return the step that brings back one copy, or with a volume's id its newest copy."""
    command = f"replctl undelete {kept.name} --id {wanted_id:016x} --as {new_name} --lose-data"
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(kept.since_s))
    return Step(words, command, loses=f"any write after {until}")


def _salvage(view: ClusterView, volume: VolumeEntry) -> list[Step]:
    """Return the step that saves a former replica as another volume, and gives up nothing."""
    for node, kept in _kept(view, volume):
        if view.is_up(node) and kept.worth.is_usable:
            words = f"or save what the former replica on {node} has"
            return [_undelete(words, kept, kept.entry_id, "NAME")]
    return []


def _save(view: ClusterView, volume: VolumeEntry, node: str, kept: Kept) -> Step:
    """Return the step that makes a volume of a former replica.

    It gets another name. The lost volume would have to be deleted to free its own, and that would
    let this last copy expire.
    """
    words = f"save the former replica on {node} as a volume"
    if kept.entry_id not in (volume.id, volume.origin):
        words += f", although it may be of another volume named {kept.name}"
    if _store_of(view, volume):
        words = f"a backup may be newer, and is restored next, but first {words}"
    names = (f"{_stem_of_saved(volume)}{number}" for number in itertools.count(1))
    new_name = next(each for each in names if view.catalogue.named(each) is None)
    return _undelete(words, kept, kept.id, new_name)


def _stem_of_saved(volume: VolumeEntry) -> str:
    return f"{volume.name[:50]}-former-"


def _saved(view: ClusterView, volume: VolumeEntry) -> list[str]:
    """Return the volumes that were made of this one's former replicas."""

    def is_saved(other: VolumeEntry) -> bool:
        # Only the advised name ties a file without metadata, which has no entry, to this volume.
        is_unknown = other.origin not in view.catalogue.volumes
        has_advised_name = other.name.startswith(_stem_of_saved(volume))
        is_related = is_unknown or other.origin == volume.origin
        return other.origin == volume.id or (has_advised_name and is_related)

    return [each.name for each in view.catalogue.live if each.origin and is_saved(each)]


def _store_of(view: ClusterView, volume: VolumeEntry) -> str:
    """Return the store to which its leader's schedule backs a volume up, or its own; or ""."""
    for each in filter(None, (groups.leader_of(view.catalogue, volume.name), volume)):
        if store := each.settings.get("backup", {}).get("store"):
            return str(store)
    return ""


def _delete(volume: VolumeEntry) -> str:
    return f"replctl delete {volume.name} --confirm {volume.name}"


def _without_replicas(
    view: ClusterView, volume: VolumeEntry, found: list[Survivor], why: str
) -> Recovery:
    name = volume.name
    kept = _kept(view, volume)
    if steps := _await_former_replicas(view, volume, kept):
        return Recovery(State.WAITING, why, (*steps, *_salvage(view, volume)))
    if kept:
        return Recovery(State.WASTEBASKET, why, (_save(view, volume, *kept[0]),))
    if old := view.older_than_0_5(each.node for each in found if view.is_up(each.node)):
        words = f"upgrade {' and '.join(old)}: only release 0.5 can confirm that a replica is lost"
        return Recovery(State.WAITING, why, (Step(words),))
    if volume.standby is not None:
        return _restore_standby(view, volume, volume.standby, why)
    saved = " and ".join(_saved(view, volume))
    if store := _store_of(view, volume):
        words = "restore its latest backup, which lacks the writes since then"
        if saved:
            words += f" and may be older than {saved}"
        steps = _restore(view, volume, words, shlex.quote(store), f"{name}@latest")
        return Recovery(State.BACKUP, why, tuple(steps))
    lack = f"no copy of {name} is known, because it has no backup schedule"
    end = "otherwise its data is lost"
    if saved:
        lack = f"all that is known to be left of {name} is in {saved}"
        end = f"otherwise remove {name}, and use that in its place"
    steps = _restore(view, volume, "if a store has a backup of it", "STORE", f"{name}@latest")
    return Recovery(State.NO_COPY, why, (Step(lack), *steps, Step(end, _delete(volume))))


def _restore_standby(
    view: ClusterView, volume: VolumeEntry, standby: Standby, why: str
) -> Recovery:
    old = view.lacking_standbys(filter(view.is_up, sorted(view.reports)))
    if old and not restoring.able_nodes(view, volume):
        words = f"upgrade {' and '.join(old)}: release 0.5 would restore it as an ordinary volume"
        return Recovery(State.WAITING, why, (Step(words),))
    words = "restore the standby from the latest backup that it follows"
    steps = _restore(view, volume, words, standby.store, f"{standby.source}@latest")
    return Recovery(State.BACKUP, why, tuple(steps))


def _await_former_replicas(
    view: ClusterView, volume: VolumeEntry, kept: list[tuple[str, Kept]]
) -> list[Step]:
    """Return the steps for the former replicas that cannot be used now."""
    retired = [each.replica.node for each in volume.retired if not each.is_given_up]
    steps = []
    for node in dict.fromkeys([*retired, *(node for node, _each in kept)]):
        if view.is_up(node):
            if node in retired:
                steps.append(
                    Step(f"wait until {node} has moved its former replica to the wastebasket")
                )
        elif view.state_of(node) is not NodeState.REMOVED:
            steps += [
                Step(f"bring back {node}, which has a former replica", node=node),
                _remove(node),
            ]
    for node, each in kept:
        if view.is_up(node) and each.worth is Worth.MISSING:
            name = each.name
            forget = f"replctl delete {name} --purge --id {each.id:016x}"
            words = "if that disk is lost for good"
            steps.append(
                Step(f"mount the disk of the former replica {each.backing} on {node}", node=node)
            )
            steps.append(Step(words, f"{forget} --confirm {name}", loses="that copy"))
    return steps


def _restore(
    view: ClusterView, volume: VolumeEntry, words: str, store: str, backup: str
) -> list[Step]:
    command = f"replctl backup restore {store} {backup} --volume {volume.name} --if-lost"
    if nodes := restoring.able_nodes(view, volume):
        return [Step(words, command, nodes[0])]
    return [*restoring.no_place(view, volume).advice.after("first"), Step(words, command)]


def _finish_restore(view: ClusterView, volume: VolumeEntry, found: list[Survivor]) -> Recovery:
    assert volume.creation is not None
    why = f"it admits no client until its restore from backup {volume.restored_backup} has finished"
    down = _having(found, Condition.NODE_DOWN)
    if down and not restoring.can_continue(view, volume):
        # Only those nodes can tell that the restore has not finished.
        steps = [step for each in down for step in _return_or_give_up(volume, each)]
        return Recovery(State.WAITING, why, tuple(steps))
    words = "if the restore no longer runs, repeat it"
    store = volume.creation.store or "STORE"
    return Recovery(
        State.RESTORING, why, tuple(_restore(view, volume, words, store, volume.restored_backup))
    )
