"""Restore a volume of the catalogue whose replicas are all lost.

The cluster first makes new replicas that admit no client. Only when this process has written the
backup do the volume's services start. So an interruption leaves nothing that passes for the data.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from repl.api import cluster_commands as commands
from repl.api import orders
from repl.api.client import Client
from repl.api.commands import BackupTable, SnapshotDelete, SnapshotList
from repl.api.schema import ListedStandby, StandbyStatus
from repl.api.status import read_volume
from repl.backup.access import known_fates
from repl.backup.history import activations, carried, choosing, lines
from repl.backup.history.inventory import Inventory
from repl.backup.observer import Observer
from repl.backup.restoring import following, onto_volume
from repl.backup.restoring.apply import Applied, Target
from repl.backup.restoring.restore import lost_ranges
from repl.backup.restoring.standby import make_room, present_name, refusal_of_set
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.messages.errors import Refused, ReplError
from repl.messages.fates import Fate
from repl.messages.steps import Advice

JOIN_RETRIES: Final = 5


class _Superseded(Refused):
    """Another run has finished the restore, or has begun another, or the volume is gone."""


def require_not_lost(listed: dict[str, Any] | None) -> None:
    """Raise Refused with the cluster's advice if a listed volume needs a recovery."""
    if listed is not None and (advice := listed.get("recovery")):
        what = f"{listed['name']} is not restored, because the cluster still has that volume."
        raise Refused(what, advice["why"], Advice.from_json(advice), code="VOLUME_NOT_SERVED")


def choose_in_cluster(client: Client, store: Store, text: str, name: str) -> Manifest:
    """Like `choose`, with what the catalogue knows of the volume."""
    volumes = orders.request(client, commands.ClusterList())["volumes"]
    listed: dict[str, Any] = next((each for each in volumes if each["name"] == name), {})
    fates = known_fates(client)
    backup = choose(store, text, name, fates, listed.get("standby"), listed.get("volume_ids"))
    if backup.members and listed.get("standby"):
        raise refusal_of_set(store, backup, name)
    return backup


def choose(
    store: Store,
    text: str,
    name: str,
    fates: Sequence[Fate],
    standby: ListedStandby | None = None,
    volume_ids: Sequence[str] | None = None,
) -> Manifest:
    """Return the backup that `text` names. Raises ReplError, which says if the store has none.

    The volume's latest backup is the one that `restore --all` would give it. Its name alone does
    not tell that: a deleted volume may have had the name, and an undelete may have changed it.
    fates: what the catalogue knows of that. The store may not have been told yet.
    standby: what the volume follows. Its latest backup is then the newest of that fork.
    volume_ids: the ids that its backups have. A daemon of release 0.5 does not tell them.
    """
    if standby is not None and choosing.is_latest(text):
        source = present_name(store, standby["source"], standby["line"])
        if text.rpartition("@")[0] in ("", name, source, standby["source"]):
            followed = choosing.latest(store, source, standby["line"])
            _require_not_activated(store, name, followed)
            return followed
    if text not in (choosing.LATEST, f"{name}@{choosing.LATEST}"):
        return choosing.named(store, text, name)
    inventory = Inventory(store, fates)
    if name in inventory.census.running:
        latest = inventory.latest(name)
        if volume_ids is None or inventory.is_of(latest, volume_ids):
            return latest
        heads = choosing.read_forks(store, name).heads
        raise _foreign(name, latest, [each for each in heads if inventory.is_of(each, volume_ids)])
    forks = choosing.read_forks(store, name)
    if forks.unreadable:
        raise forks.unreadable[0].damage
    if own := [each for each in forks.heads if inventory.is_of(each, volume_ids or ())]:
        # A copy that was restored from it, as in a rehearsal, was backed up and then deleted.
        raise _foreign(name, lines.contenders(forks.heads)[0], own)
    heads = lines.indexed_heads(store, store.index())
    if own := [each for each in heads if each.volume_id in (volume_ids or ())]:
        raise _under_former_name(name, own)
    raise _no_copy(store, name, lines.contenders(forks.heads))


def _require_not_activated(store: Store, name: str, followed: Manifest) -> None:
    """Raise NoLatest if the store knows that the standby `name` has become an ordinary volume.

    The catalogue still calls it a standby if a node of release 0.5 has activated it.
    """
    marks = activations.since(store, followed.root_line).values()
    if not any(each.present_name(store) == name for each in marks):
        return
    choices = [*choosing.read_forks(store, name).heads, followed]
    choices = list({each.id: each for each in choices}.values())
    why = [f"a standby named {name} was activated, and may have been written since"]
    why += map(choosing.describe, choices)
    what = f"Backup {followed.id} may not have the newest data of {name}."
    raise choosing.NoLatest(what, "\n".join(why), choices, code="LATEST_SUPERSEDED")


def _foreign(name: str, latest: Manifest, own: list[Manifest]) -> ReplError:
    """Return the error for a volume whose name has the latest backup of another volume."""
    why = [f"{choosing.describe(latest)}. That may be of another cluster's {name}"]
    why += [f"{choosing.describe(each)}. That is of this volume" for each in own]
    what = f"The latest backup under the name {name} is not known to be of this volume."
    return choosing.NoLatest(what, "\n".join(why), [latest, *own], code="LINES_COMPETE")


def _under_former_name(name: str, own: list[Manifest]) -> ReplError:
    """Return the error for a volume that has had no backup since a rename in the files."""
    why = [f"{choosing.describe(each)}. That is listed under {each.volume}" for each in own]
    what = f"The store has backups of {name} only under another name."
    return choosing.NoLatest(what, "\n".join(why), own, code="LINES_COMPETE")


def _no_copy(store: Store, name: str, namesakes: list[Manifest]) -> ReplError:
    """Return the error for a volume without a backup. `namesakes` are of deleted volumes."""
    error = choosing.no_backup(store, name)
    error.why = f"so no copy of {name} is known, unless another store or a standby has one"
    error.advice = Advice(f"if none has, its data is lost:  replctl delete {name} --confirm {name}")
    for each in namesakes:
        command = (
            f"replctl backup restore {store.backend.words} {each.id} --volume {name} --if-lost"
        )
        error.why += f"\nbackup {each.id} is of an earlier volume of that name, which was deleted"
        error.advice += f"or, if you want the data of that earlier volume:  {command}"
    return error


def restore(
    client: Client,
    store: Store,
    where: dict[str, Any],
    backup: Manifest,
    name: str,
    observer: Observer,
) -> tuple[Applied, list[str]]:
    """Give a lost volume new replicas with the backup's data. Raises ReplError.

    A standby becomes one again, of that backup's fork, before its services could start.
    where: the arguments of `access.resolve` that have named the store.
    Returns what was written, and the settings that stay off because the backup is damaged.
    """

    def request(kind: type[commands.OrderCommand], **more: Any) -> orders.Reply:
        with observer.waiting(name) as show:
            return orders.order(
                client, kind, name, orders.TIMEOUT_S, False, show, name=name, **more
            )

    words = store.backend.words
    begun = request(
        commands.ClusterRestoreBegin, store=words, backup=backup.id, size_bytes=backup.size_bytes
    )
    entry = begun["entry"]
    after = None
    if standby := entry.get("standby"):
        after = following.standby_of(client, where, backup, standby["every_s"])
    try:
        done = _write(store, backup, Target.of(client, name), observer, after)
    except _Superseded:
        raise
    except ReplError as error:
        error.why += f"\n{name} admits no client until a restore has finished"
        raise
    off = []
    if lost_ranges(store, backup) and "start" in entry["settings"] and not _waits(client, name):
        # A program could make more of the damage.
        off = [carried.word("start", entry["settings"]["start"])]
        observer.warn(f"the data is incomplete, so this setting is removed: {off[0]}")
        request(commands.ClusterSet, id=entry["id"], settings="start=")
    request(commands.ClusterRestoreFinish, id=entry["id"], backup=backup.id)
    return done, off


def _waits(client: Client, name: str) -> bool:
    """Return whether the volume's new fork keeps the services of its group stopped.

    Without its `start` list the group would end, and a later one would accept any data.
    """
    return bool(client.run(BackupTable(), name).get("accepted_fork"))


def beside_a_join(attempt: Callable[[], Applied]) -> Applied:
    """Repeat a restore that the second replica has hindered by joining just then.

    That replica lacks the snapshot which the attempt had taken to roll back to.
    """
    for _ in range(JOIN_RETRIES):
        try:
            return attempt()
        except ReplError as error:
            if error.code != "SNAPSHOT_NOT_HELD":
                raise
        time.sleep(onto_volume.BUSY_PAUSE_S)
    return attempt()


def _require_awaited(target: Target, backup: Manifest) -> None:
    """Raise Refused unless the volume still waits for this backup, and so has had no client."""
    name = target.volume
    volumes = orders.request(target.client, commands.ClusterList())["volumes"]
    listed: dict[str, Any] = next((each for each in volumes if each["name"] == name), {})
    what = f"The restore of backup {backup.id} onto {name} has stopped."
    if not listed:
        why = f"{name} was deleted or renamed meanwhile"
        raise _Superseded(what, why, "replctl list", code="RESTORE_INTERRUPTED")
    # A daemon of release 0.5 does not tell the backup.
    if not listed.get("is_creating") or listed.get("awaited_backup", backup.id) != backup.id:
        why = "another restore has taken its place"
        raise _Superseded(what, why, f"replctl list {name}", code="RESTORE_INTERRUPTED")


def _write(
    store: Store, backup: Manifest, target: Target, observer: Observer, after: StandbyStatus | None
) -> Applied:
    # This run may have waited or been suspended while the operator repeated the command.
    require_awaited = partial(_require_awaited, target, backup)

    def attempt() -> Applied:
        require_awaited()  # the beginning alone would keep the clients out for a moment
        # An interrupted run may have made the standby already.
        before = read_volume(target.client.volume(target.volume)).get("standby")
        return onto_volume.apply_onto(
            store, backup, target, observer, before, after, require_wanted=require_awaited
        )

    make_room(target, backup)
    done = beside_a_join(partial(onto_volume.patiently, observer, target.volume, attempt))
    listed = target.client.run(SnapshotList(), target.volume)["snapshots"]
    require_awaited()
    # Each attempt has taken a snapshot to roll back to. None of them has data of the volume.
    for each in listed:
        if each["kind"] == "rollback":
            target.client.run(SnapshotDelete(name=each["name"]), target.volume)
    return done
