"""Keep a standby at the newest backup of the line that it follows."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Collection

from repl.api.commands import Grow, SnapshotDelete, SnapshotList, VerifyShow, VerifyStart
from repl.api.schema import StandbyStatus
from repl.api.snapshots import is_only_suspect
from repl.api.standby import is_leftover, snapshot_name
from repl.api.status import is_in_sync, read_volume
from repl.backup.history import activations, choosing, deletions, descent, lines, twins
from repl.backup.restoring.apply import Target
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.snapshot import POLL_PAUSE_S, listed_damage
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step


def holding(standby: StandbyStatus, backup: Manifest) -> StandbyStatus:
    """Return what a standby stores once it holds this backup."""
    return standby | {
        "source": backup.volume,
        "backup": backup.id,
        "made_at_s": backup.made_at_s,
        "line": backup.line,
        "root_line": backup.root_line,
        "position": backup.position,
    }


def is_successor(backup: Manifest, standby: StandbyStatus) -> bool:
    """Return whether a backup is the one that a standby holds, or a later one of its line."""
    is_later = lines.is_later(backup, standby["backup"], standby["position"])
    return backup.id == standby["backup"] or (backup.line == standby["line"] and is_later)


def with_line(store: Store, standby: StandbyStatus) -> StandbyStatus:
    """Fill in the line of a standby that 0.3 has updated last, if the store tells it."""
    if standby["line"]:
        return standby
    held = next(store.manifests_of([standby["backup"]]), None)
    if held is None:  # all backups of 0.3 are of a first line
        backups = store.manifests(lambda _: None, standby["source"])
        firsts = lines.by_line(each for each in backups if each.line == each.volume_id)
        held = firsts[0][0] if len(firsts) == 1 else None
    return standby | {"line": held.line, "root_line": held.root_line} if held else standby


def present_name(store: Store, source: str, line: str) -> str:
    """Return the name that a source has now. Its line identifies it, so no namesake counts."""
    return store.renamed_to(source, line) or source


def refusal_of_set(store: Store, backup: Manifest, volume: str) -> Refused:
    """Return why the standby `volume` does not take a backup that is in a set."""
    others = ", ".join(each.volume for each in backup.others)
    words = store.backend.words
    return Refused(
        f"{volume} cannot be a standby of {backup.volume}.",
        f"backup {backup.id} was taken at one instant with {others}. Each standby is updated and "
        "activated by itself, so these volumes could end up at different instants",
        Advice(
            Step(
                "after a disaster, restore them together", f"replctl backup restore --all {words}"
            ),
            Step(
                f"if {backup.volume} does not depend on {others}, back it up alone",
                f"replctl backup create {backup.volume} {words}",
                where="the source's site",
            ),
        ),
        code="STANDBY_OF_SET",
    )


def _later_single(store: Store, source: str, standby: StandbyStatus) -> Manifest | None:
    """Return the newest backup outside a set that a standby has not got yet."""
    newer = (each for each in store.backup_ids(source) if each > standby["backup"])
    singles = (each for each in store.manifests_of(newer) if not each.members)
    return next((each for each in singles if is_successor(each, standby)), None)


def next_backup(
    store: Store, standby: StandbyStatus, volume: str
) -> tuple[Manifest | None, Refused | None]:
    """Return the backup that the standby `volume` is to hold, and what an operator must decide.

    The backup may be the one that it holds. It is never older than that, or of another line.
    """
    standby = with_line(store, standby)
    source = present_name(store, standby["source"], standby["line"])
    held_id = standby["backup"]
    words = store.backend.words
    if (taker := _under_new_name(store, source, standby["line"])) is not None:
        return _last_of_taken_line(store, standby, taker.volume), Refused(
            f"{volume} does not follow the newest backup of {source}.",
            f"a volume that was undeleted or restored from {source} is now {taker.volume}, and "
            f"{choosing.describe(taker)}. That data may lack what {volume} holds",
            f"if that is the data to keep:  replctl backup follow {words} {taker.volume} {volume} "
            f"--line {taker.line}",
            code="STANDBY_OTHER_LINE",
        )
    newest, rival = choosing.for_standby(store, source, standby["line"])
    if newest and twins.is_marked(store, newest.line):
        return None, choosing.refusal_of_twins(store, newest)
    if newest and not is_successor(newest, standby):
        newest = next(store.manifests_of([held_id]), None)  # a listing may have left it out
    if newest is not None and newest.members:
        return _later_single(store, source, standby), refusal_of_set(store, newest, volume)
    # This comes before the rival, which may be only a new volume with the deleted one's name.
    heir = newest and _heir_of_deleted_source(store, newest)
    if heir and not (rival and heir.volume == source):
        return newest, Refused(
            f"{volume} does not follow the newest backup of {source}.",
            f"{source} was deleted, and a volume that was undeleted or restored from it has the "
            f"backup {heir.id} under the name {heir.volume}. That data may lack what {volume} "
            "holds",
            f"if that is the data to keep:  replctl backup follow {words} {heir.volume} {volume} "
            f"--line {heir.line}",
            code="STANDBY_OTHER_LINE",
        )
    follow = f"replctl backup follow {words} {source} {volume}"
    if rival is not None:
        return newest, Refused(
            f"{volume} does not follow the newest backup of {source}.",
            f"it follows the fork {standby['line'] or 'of an earlier volume'}, but "
            f"{choosing.describe(rival)}. That data may lack what {volume} holds",
            f"if that fork is the one to keep:  {follow} --line {rival.line}",
            code="STANDBY_OTHER_LINE",
        )
    if newest is None:
        return None, Refused(
            f"{volume} is not updated.",
            f"the store no longer has its backup {held_id}, and none that is known to be later",
            f"back {source} up; or take the newest that the store has:  {follow}",
            code="STANDBY_AHEAD",
        )
    if (later := _later_under_other_name(store, newest)) is not None:
        return newest, Refused(
            f"{volume} may not follow the newest backup of {source}.",
            f"its fork has the later backup {later.id} under the name {later.volume}. Either "
            f"{source} was renamed, or {later.volume} is on a clone of its nodes",
            f"if it was renamed:  replctl backup follow {words} {later.volume} {volume}",
            code="STANDBY_OTHER_LINE",
        )
    return newest, None


def _under_new_name(store: Store, source: str, line: str) -> Manifest | None:
    """Return the newest backup under the name to which another volume has taken a whole line."""
    tag = store.tag(line)
    names = {each.present for each in store.rename_marks() if each.through and each.line == tag}
    if not names or any(each.line == tag for each in store.index(source)):
        return None
    entries = store.index()
    names &= {each.volume for each in entries if each.line == tag}
    return next(store.manifests_of(each.id for each in entries if each.volume in names), None)


def _last_of_taken_line(store: Store, standby: StandbyStatus, name: str) -> Manifest | None:
    """Return the backup that a standby is to hold while its line is listed under `name`."""
    if twins.is_marked(store, standby["line"]):
        return None
    later = _later_single(store, name, standby)
    # The line returns to the source's name if the source makes another backup.
    return later and dataclasses.replace(later, volume=standby["source"])


def _later_under_other_name(store: Store, backup: Manifest) -> Manifest | None:
    """Return a later backup of the same fork. A rename in the files may have left no mark."""
    line, name = store.tag(backup.line), store.tag(backup.volume)
    others = (each for each in store.index() if each.line == line and each.volume != name)
    ids = [each.id for each in others if backup.line and each.id > backup.id]
    return next(store.manifests_of(ids), None)


def _heir_of_deleted_source(store: Store, backup: Manifest) -> Manifest | None:
    """Return the newest backup of a volume that has gone on from a deleted source's last one."""
    # This spares each update the reading of all marks.
    if not store.backend.has(f"{deletions.DELETIONS}/{store.tag(backup.volume_id)}"):
        return None
    marks = deletions.load(store)
    if not marks.is_deleted(backup):
        return None
    heirs = marks.heirs(backup.volume_id) - {store.tag(backup.volume_id)}
    heads = lines.indexed_heads(store, store.index())
    # `restore --all` gives an undeleted volume a new id, which no mark knows.
    found = [it for it in heads if store.tag(it.volume_id) in heirs or backup.id in it.succeeds]
    return max(found, key=lambda each: (each.volume == backup.volume, each.id), default=None)


def mark_activation(
    store: Store, followed: StandbyStatus, volume: str, node: str, line: str
) -> None:
    """Tell the store that a standby has begun `line`. Raises ReplError."""
    followed = with_line(store, followed)
    source = present_name(store, followed["source"], followed["line"])
    heads = [each[0] for each in lines.by_line(store.manifests(lambda _: None, source))]
    # The source may have begun a root that the standby has not agreed to.
    roots = lines.roots_after(heads, followed["line"], line)
    roots.add(followed["root_line"] or choosing.latest(store, source).root_line)
    newest_id = max((each.id for each in heads), default="")
    activation = activations.Activation(volume, node, line, followed["backup"], newest_id)
    for root in sorted(roots):
        activations.mark(store, root, activation)
    descent.note_restored(store, line, followed["backup"])


def is_whole(target: Target, standby: StandbyStatus) -> bool:
    """Return whether a standby is known to hold its backup, and can serve it."""
    listing, name = (
        target.client.run(SnapshotList(), target.volume),
        snapshot_name(standby["backup"]),
    )
    can_serve = any(
        (each["name"], each["kind"], each["damaged"]) == (name, "restored", False)
        and not is_only_suspect(each)
        for each in listing["snapshots"]
    )
    is_sound = not listed_damage(target.client, target.volume)
    return can_serve and is_sound and listing["summary"]["rollback"] is None


def require_free_name(target: Target, backup: Manifest) -> None:
    """Raise Refused if a snapshot with other data has the name from which a standby is served."""
    volume, name = target.volume, snapshot_name(backup.id)
    listed = target.client.run(SnapshotList(), volume)["snapshots"]
    if any(each["name"] == name and not is_leftover(each) for each in listed):
        raise Refused(
            f"Backup {backup.id} is not restored onto {volume}.",
            f"a standby needs the name {name} for that backup, but another snapshot has it",
            Advice(
                "repeat the command after the next backup",
                Step(
                    "or delete it first",
                    f"replctl snapshot delete {volume} {name}",
                    loses="that snapshot",
                ),
            ),
            code="SNAPSHOT_EXISTS",
        )


def check_again(target: Target) -> None:
    """Verify the listed ranges that an update has overwritten, so that they leave the list."""
    client, volume = target.client, target.volume
    with contextlib.suppress(Refused):  # another verify runs
        for each in listed_damage(client, volume):
            alone = not is_in_sync(read_volume(client.volume(volume)))
            command = VerifyStart(offset=each["offset"], length=each["length"], alone=alone)
            found = client.run(command, volume)
            while (found["verify"]["run"] or {}).get("state") == "running":
                time.sleep(POLL_PAUSE_S)
                found = client.run(VerifyShow(), volume)


def make_room(target: Target, manifest: Manifest) -> None:
    """Grow the volume to the backup's size, if it is smaller. Raises ReplError."""
    while target.client.volume(target.volume)["size_bytes"] < manifest.size_bytes:
        target.client.run(Grow(size_bytes=manifest.size_bytes), target.volume)


def tidy(
    target: Target, kept: StandbyStatus | None, own: Collection[str], *, only_own: bool = False
) -> None:
    """Delete what a restore and the earlier ones have left. One that is in use goes the next time.

    `own` names that restore's snapshots. Newer ones may belong to the next restore.
    """
    spared = "" if kept is None else snapshot_name(kept["backup"])
    listed = target.client.run(SnapshotList(), target.volume)["snapshots"]
    while listed and listed[-1]["name"] not in own:
        listed.pop()
    for each in listed:
        name = each["name"]
        if is_leftover(each) and name != spared and (name in own or not only_own):
            with contextlib.suppress(ReplError):
                target.client.run(SnapshotDelete(name=name), target.volume)
