"""An operator's work on a whole store: list, check and prune it."""

from __future__ import annotations

import contextlib
import time
from collections import Counter, defaultdict
from collections.abc import Container, Sequence
from itertools import islice
from typing import Any, Final

from repl.api.client import Client
from repl.api.commands import BackupDue
from repl.backup.history import choosing, deletions, lines, proof, twins
from repl.backup.history.census import take_census
from repl.backup.observer import Observer
from repl.backup.store.store import Damaged, Store
from repl.backup.upkeep import retention
from repl.backup.upkeep.check import Checked, check, record_check
from repl.backup.upkeep.prune import Pruned, prune, warning_of_0_3
from repl.backup.upkeep.sets import Sets
from repl.messages.errors import Refused, ReplError

#: Each backup in a listing costs a request to the store.
NEWEST_MAX: Final = 50


def list_backups(store: Store) -> tuple[list[dict[str, Any]], list[Damaged], list[str]]:
    """Return the backups' summaries, oldest first, the unreadable manifests, and warnings."""
    damaged: list[Damaged] = []
    now_s = int(time.time())
    backups = list(store.manifests(damaged.append))[::-1]
    heads = lines.heads_of(store, backups)
    warnings = []
    lacking: set[str] = set()
    for volume in sorted({each.volume for each in heads}):
        own = [each for each in heads if each.volume == volume]
        lacking.update(proof.load(store, volume, now_s).damaged)
        if len(rivals := lines.contenders(own)) > 1:
            warnings.append(
                f"the forks {', '.join(each.line for each in rivals)} of {volume} compete"
            )
        if any(twins.is_marked(store, each.line) for each in rivals):
            warnings.append(twins.warning(store, volume))
    if store.admits_0_3 and len(heads) > len({each.volume for each in heads}):
        warnings.append(warning_of_0_3(store))
    deleted = take_census(heads, deletions.load(store)).deleted
    deleted_ids = {each.volume_id for each in deleted}
    listed = {each.id for each in backups} | {each.key.partition("/")[2] for each in damaged}
    missing = {
        each.set_id: names
        for each in backups
        if (names := ", ".join(it.volume for it in each.others if it.id not in listed))
    }
    warnings += [f"the set {it} is incomplete: it lacks {names}" for it, names in missing.items()]
    found = [
        each.summary()
        | {"is_incomplete": each.set_id in missing}
        | {"is_damaged": each.id in lacking, "is_deleted": each.volume_id in deleted_ids}
        for each in backups
    ]
    warnings += [f"backup {each.id} is damaged" for each in backups if each.id in lacking]
    return found, damaged, warnings + config_warnings(store)


def newest_backups(store: Store, volume: str) -> dict[str, Any]:
    """Return the summaries of a volume's newest backups, newest first. Only reads.

    `has_more` is true if it has older ones. `unreadable` counts the damaged manifests on the way.
    """
    unreadable: list[Damaged] = []
    backups = list(islice(store.manifests(unreadable.append, volume), NEWEST_MAX + 1))
    damaged = proof.load(store, volume, int(time.time())).damaged
    found = [each.summary() | {"is_damaged": each.id in damaged} for each in backups]
    return {
        "backups": found[:NEWEST_MAX],
        "has_more": len(found) > NEWEST_MAX,
        "unreadable": len(unreadable),
    }


def config_warnings(store: Store) -> list[str]:
    """Return a warning for `config` and for its copy, if that is damaged."""
    step = f"replctl backup check {store.backend.words}"
    return [f"{each.why}. To repair it:  {step}" for each in store.config_damage()]


def check_store(client: Client, store: Store, observer: Observer, *, read_data: bool) -> Checked:
    """Check all backups, and tell the store and the schedules. Raises Refused for any damage."""
    began_s = int(time.time())
    config_damage = _repair_config(store, observer)
    with observer.running("pages") as progress:
        found = check(store, read_data=read_data, progress=progress)
    with contextlib.suppress(ReplError):  # the store may be read-only
        record_check(store, found, began_s, has_read=read_data)
    hit = {name for name, ids in found.volumes.items() if {*ids} & {*found.damaged_backups}}
    _wake_schedules(client, found.volumes if read_data else hit)
    if found.damaged_objects:
        examples = [f"{key} is {problem}" for key, problem in found.examples.items()]
        affected = ", ".join(found.damaged_backups) or "none"
        step = "back up again, and check again. Delete a backup that stays damaged:  "
        step += f"replctl backup prune {store.backend.words} --delete ID"
        if not found.damaged_backups:
            step = f"when nothing else uses it:  replctl backup prune {store.backend.words} --alone"
        if not found.is_marked:
            step = "the damage could not be marked. Make the store writable, and check again"
        raise Refused(
            f"The store {store.location} is damaged. Objects: {found.damaged_objects}.",
            "\n".join([f"backups that cannot be restored: {affected}", *examples]),
            step,
            code="BACKUP_DAMAGED",
        )
    if config_damage:
        raise config_damage[0]
    return found


def _repair_config(store: Store, observer: Observer) -> list[Damaged]:
    """Repair `config` and its copy, and return the damage that stays."""
    before = store.config_damage()
    with contextlib.suppress(ReplError):  # the store may be read-only
        store.repair_config()
    after = store.config_damage()
    if not after:
        for each in before:
            observer.warn(f"{each.key} was {each.problem}, and is repaired")
    return after


def unwanted_backups(
    store: Store,
    volume: str | None,
    keep: dict[str, int],
    delete: Sequence[str],
    delete_line: Sequence[str],
) -> set[str]:
    """Return the ids of the named backups and lines, and of those that no rule of `keep` keeps.

    Without a rule, only the named ones are returned. Raises ReplError for an unknown name.
    """
    unwanted = {choosing.named(store, it).id if choosing.is_latest(it) else it for it in delete}
    for backup_id in unwanted:
        store.require_backup(backup_id)
    # `prune` refuses a damaged manifest, unless --delete names it.
    backups = list(store.manifests(lambda _: None, volume)) if keep or delete_line else []
    for line in delete_line:
        if not (ids := [each.id for each in backups if each.line == line]):
            raise choosing.no_backup(store, f"the fork {line!r}")
        unwanted.update(ids)
    if keep:
        # In a marked fork, a clone's backups would displace the original's.
        ruled_lines = {it for it in {b.line for b in backups} if not twins.is_marked(store, it)}
        backups = retention.with_whole_sets(store, backups)
        damaged = retention.damaged_ids(store, backups, {}, int(time.time()))
        gone = unwanted | retention.gone_set_members(store, backups)
        sets = Sets([each for each in backups if each.id not in unwanted], damaged, gone)
        ruled = [each for each in sets.firsts if each.line in ruled_lines]
        unwanted.update(sets.deletable(lines.expired(ruled, keep, sets.uncounted)))
    return unwanted


def broken_sets(store: Store, unwanted: set[str]) -> list[str]:
    """Return a warning for each set of which a prune deletes only a part."""
    left = {
        each.set_id: [it.id for it in each.others if it.id not in unwanted]
        for each in store.manifests_of(sorted(unwanted))
    }
    return [
        f"the set {set_id} is left incomplete. To delete the rest:  "
        f"replctl backup prune {store.backend.words} {options}"
        for set_id, ids in left.items()
        if (options := " ".join(f"--delete {each}" for each in ids if store.has_backup(each)))
    ]


def shared_names(store: Store, volume: str | None, unwanted: set[str]) -> list[str]:
    """Return a warning for each name that several volumes have, if a prune deletes under it."""
    by_name = defaultdict(list)
    for each in store.manifests(lambda _: None, volume):
        by_name[each.volume].append(each)
    warnings = []
    for name, backups in sorted(by_name.items()):
        lost = Counter(each.line for each in backups if each.id in unwanted)
        if lost and len({each.volume_id for each in backups}) > 1:
            counts = ", ".join(f"{count} of the fork {line}" for line, count in lost.items())
            warnings.append(
                f"{name} is the name of several volumes in this store, and the rules apply to "
                f"each. They delete {counts}. To see whose those are:  "
                f"replctl backup list {store.backend.words}"
            )
    return warnings


def delete_backups(client: Client, store: Store, unwanted: set[str], *, alone: bool) -> Pruned:
    """Prune the store, and wake the schedules whose damaged backups may be gone now."""
    done = prune(store, unwanted, alone=alone)
    _wake_schedules(client)
    return done


def _wake_schedules(client: Client, volumes: Container[str] = ()) -> None:
    """Have these volumes' schedules look into their stores, and those that know of damage."""
    with contextlib.suppress(ReplError):  # no daemon may run here
        for each in client.status()["volumes"]:
            found = each.get("backup") or {}
            if found.get("store") and (found.get("damaged") or each["name"] in volumes):
                client.run(BackupDue(), each["name"])
