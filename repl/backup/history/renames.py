"""Make a renamed volume's backups follow it: work out the marks, and store them.

The history of a volume is its own lines, and the lines of its former names that it continues,
as after a restore or an undelete. The backups of any other volume keep their name.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence

from repl.backup.history import lines, proof
from repl.backup.history.deletions import UNDELETIONS
from repl.backup.store.manifest import Manifest
from repl.backup.store.rename_marks import RenameMark
from repl.backup.store.store import Entry, Store
from repl.messages.fates import Fate, FormerName


def assume(store: Store, fates: Sequence[Fate], volume: str = "") -> None:
    """Read the store as if it had the marks of these renames. Writes nothing. Raises ReplError.

    volume: if given, only the renames from or to this name are applied.
    """
    for fate in _renamed(fates, volume):
        store.assume_renames(_marks_of(store, fate, fates), fate.name)


def record(store: Store, fates: Sequence[Fate], volume: str = "") -> None:
    """Like `assume`, and store the marks that the store lacks. Raises ReplError."""
    assume(store, fates, volume)
    for fate in _renamed(fates, volume):
        wanted = (store.tag(fate.name), fate.renamed_s)
        marks = [each for each in store.rename_marks() if (each.present, each.renamed_s) == wanted]
        lacking = [each for each in marks if not store.note(each.key)]
        if lacking:
            _move_proof(store, fate)
        _store_marks(store, lacking, fate.name)


def record_found(
    store: Store,
    volume: str,
    volume_id: str,
    line: str,
    now_s: int,
    has_left: Callable[[str], bool],
    bookmarks: Container[str],
) -> Manifest | None:
    """Give a volume of the files the backups that it has made under other names. Raises ReplError.

    No catalogue tells of its rename. The sign is that it has no backup under its name.
    If a clone may have made the newest of those, it returns that one, and only takes back the
    backups that were stored under its own name.
    has_left: whether no volume with its id can still run under that other name. One does if a name
    was reused before the peer had followed the rename.
    bookmarks: the ids of the snapshots whose instants this replica has passed.
    """
    if any(each.line == store.tag(line) for each in store.index(volume)):
        return None
    entries = store.index()
    own = [each for each in lines.indexed_heads(store, entries) if each.volume_id == volume_id]
    names = {each.volume for each in own}
    if volume in names or not own:
        return None
    # The later of two marks counts, whatever the clocks say.
    earlier_s = (renamed_s for each in own for _name, renamed_s in lines.renames_of(store, each))
    until_s = max(now_s, max(earlier_s, default=0) + 1)
    tag, own_lines = store.tag(volume), {store.tag(each.line) for each in own}
    entries = [each for each in entries if each.line in own_lines]
    if (rival := _made_by_clone(store, tag, entries, bookmarks)) is not None:
        taken = {each.line for each in entries if each.folder == tag}
        _store_marks(store, [RenameMark(each, tag, tag, until_s) for each in taken], volume)
        return rival
    former_names = tuple(FormerName(name, until_s) for name in sorted(filter(has_left, names)))
    record(store, [Fate(volume, volume_id, former_names=former_names)])
    return None


def _made_by_clone(
    store: Store, tag: str, entries: list[Entry], bookmarks: Container[str]
) -> Manifest | None:
    """Return the newest backup under another name, if this replica has passed only others.

    A clone of both nodes has the volume's id and its line. A replica that was rebuilt has passed
    no backup, which proves nothing.
    """
    others = (each.id for each in entries if each.folder != tag)
    newest = next(store.manifests_of(others), None)
    if newest is None or newest.snapshot_id in bookmarks:
        return None
    backups = store.manifests_of(each.id for each in entries)
    return newest if any(each.snapshot_id in bookmarks for each in backups) else None


def _store_marks(store: Store, marks: list[RenameMark], name: str) -> None:
    store.assume_renames(marks, name)
    for each in marks:
        store.write_note(each.key, {"volume": name})
        store.require_object(each.key)


def first_name(fates: Iterable[Fate], volume: str) -> str:
    """Return the name with which the running volume of this name was made."""
    for fate in fates:
        if fate.name == volume and fate.former_names and not fate.is_deleted:
            return fate.former_names[0].name
    return volume


def _renamed(fates: Iterable[Fate], volume: str) -> list[Fate]:
    """Return the renamed volumes, in the order of their last renames."""
    found = [each for each in fates if each.former_names]
    if volume:
        found = [each for each in found if volume in _names_of(each)]
    return sorted(found, key=lambda each: each.renamed_s)


def _names_of(fate: Fate) -> set[str]:
    return {fate.name, *(each.name for each in fate.former_names)}


def _marks_of(store: Store, fate: Fate, fates: Sequence[Fate]) -> list[RenameMark]:
    """Return the marks that give a volume's whole history its present name."""
    names = sorted(_names_of(fate))
    entries = sorted((each for name in names for each in store.index(name)), reverse=True)
    if not entries:
        return []
    heads = lines.indexed_heads(store, entries)
    # A volume's first line has the volume's id, so it is known without a readable manifest.
    own_lines = {store.tag(each.line) for each in heads if each.volume_id == fate.volume_id}
    own_lines |= {each.line for each in entries} & {store.tag(fate.volume_id)}
    marks = []
    for line in sorted(own_lines):
        marks += _marks_for_line(store, fate, line, entries, names, through="")
    for head in _continued(store, fate, fates, heads):
        line = store.tag(head.line)
        marks += _marks_for_line(store, fate, line, entries, [head.volume], through=head.id)
    return marks


def _marks_for_line(
    store: Store, fate: Fate, line: str, entries: list[Entry], names: list[str], through: str
) -> list[RenameMark]:
    """Return a mark for each name under which the line may have stored a backup."""
    present = store.tag(fate.name)
    marked = {each.former for each in store.rename_marks() if each.line == line}
    used = {each.folder for each in entries if each.line == line}
    # The present name needs a mark only if an earlier mark leads away from it.
    formers = marked | ({*used, *map(store.tag, names)} - {present})
    return [RenameMark(line, each, present, fate.renamed_s, through) for each in sorted(formers)]


def _continued(
    store: Store, fate: Fate, fates: Sequence[Fate], heads: list[Manifest]
) -> list[Manifest]:
    """Return the last backups of the volume's predecessors that had one of its former names.

    A later volume of that name is no predecessor, even if its backup was restored onto this one.
    Neither is a volume that still runs.
    """
    origins = _origins(store, fates)
    family = _with_origins(store.tag(fate.volume_id), origins)
    running = (store.tag(each.volume_id) for each in fates if not each.is_deleted)
    of_others = {tag for each in running for tag in _with_origins(each, origins)} - family
    of_family = [each for each in heads if store.tag(each.volume_id) in family]
    ids = {older for each in of_family for older in (each.id, *each.succeeds)}
    until_s = {each.name: each.until_s for each in fate.former_names if each.name != fate.name}
    return [
        each
        for each in heads
        if each.id in ids and each.volume_id != fate.volume_id
        if store.tag(each.volume_id) not in of_others
        if each.volume in until_s and each.made_at_s <= until_s[each.volume]
    ]


def _origins(store: Store, fates: Sequence[Fate]) -> dict[str, str]:
    """Return, by the tag of each undeleted volume, that of the deleted one."""
    origins = {store.tag(e.volume_id): store.tag(e.origin_id) for e in fates if e.origin_id}
    for key in store.backend.keys(UNDELETIONS):
        origin, _, successor = key.partition("/")[2].partition(".")
        origins[successor] = origin
    return origins


def _with_origins(tag: str, origins: dict[str, str]) -> set[str]:
    """Return the tags of a volume, and of the deleted ones from which undeletes have made it."""
    family: set[str] = set()
    while tag and tag not in family:
        family.add(tag)
        tag = origins.get(tag, "")
    return family


def _move_proof(store: Store, fate: Fate) -> None:
    """Keep only the known damage. What was verified under the new name is of other backups."""
    own = {each.id for each in store.index(fate.name)}
    names = sorted(_names_of(fate))
    proofs = [proof.load(store, name, 0) for name in names]
    damaged = sorted(own.intersection(each for found in proofs for each in found.damaged))
    suspects = sorted({each for found in proofs for each in found.suspects}) if damaged else []
    proof.save(store, fate.name, proof.BackupProof(damaged=damaged, suspects=suspects))
    for name in names:
        if not store.index(name):
            proof.forget(store, name)
