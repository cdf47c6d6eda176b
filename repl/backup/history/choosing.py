"""Find the backup that a command means: by its id, as the latest, or as a standby's next."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from repl.backup.history import activations, deletions, lines, twins
from repl.backup.history.census import take_census
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Damaged, Entry, Store
from repl.messages.errors import NoSuchThing, Refused, UsageError
from repl.messages.steps import Advice, Step, Steps

LATEST: Final = "latest"


class NoLatest(Refused):
    """No backup is known to have a volume's newest data, so the operator must name one."""

    def __init__(
        self, what: str, why: str, choices: Sequence[Manifest], first_step: str = "", *, code: str
    ) -> None:
        ids = " or ".join(each.id for each in choices)
        #: The backups that can be named, and what the operator should try before that.
        self.choices = choices
        self.first_step = first_step
        advice = self.advice_to_take(f"name the backup that you mean by its id: {ids}")
        super().__init__(what, why, advice, code=code)

    def advice_to_take(self, *ways: Steps) -> Advice:
        """Return any first step, and then these ways to take one of the choices."""
        if not self.first_step:
            return Advice(*ways)
        return Advice(self.first_step, Advice(*ways).after("only if that site is lost"))


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A damaged manifest that may be the newest of its fork."""

    damage: Damaged
    id: str
    #: The tag of its fork, or "" if the index lacks it.
    line_tag: str


@dataclass(frozen=True, slots=True)
class Forks:
    """What the store has under one volume's name."""

    #: The head of each fork, newest first.
    heads: list[Manifest]
    unreadable: list[Unreadable]


def is_latest(text: str) -> bool:
    """Return whether an argument is `latest` or `VOL@latest`, and no id."""
    return text.rpartition("@")[2] == LATEST


def named(store: Store, text: str, volume: str | None = None) -> Manifest:
    """Return the backup that an id, `latest` or `VOL@latest` names. Raises ReplError.

    A plain `latest` means the store's only volume, or else `volume`.
    """
    if not is_latest(text):
        return store.manifest(text)
    if text == f"@{LATEST}":  # as from a script's unset variable
        why = "the volume's name before the @ is empty"
        raise UsageError("It is not clear which backup is meant.", why, f"write VOL@{LATEST}")
    source = text.rpartition("@")[0] or _meant_volume(store, volume)
    backup = latest(store, source)
    require_no_activation(store, backup)
    return backup


def _meant_volume(store: Store, volume: str | None) -> str:
    known = volumes(store)
    if len(known) == 1:
        return known[0]
    if volume is not None and volume in known:
        return volume
    if not known:
        raise no_backup(store, "any volume")
    why = f"the store has backups of {', '.join(known)}"
    raise UsageError("It is not clear which backup is meant.", why, f"write {known[0]}@{LATEST}")


def volumes(store: Store) -> list[str]:
    return sorted({each.volume for each in store.manifests(on_damage=lambda _: None)})


def latest(store: Store, volume: str, line: str = "") -> Manifest:
    """Return the newest backup of a volume, or of one of its forks. Raises ReplError.

    It is refused if two forks compete, or if a manifest that cannot be read may be that backup.
    """
    forks = read_forks(store, volume)
    if not line:
        found = lines.contenders(forks.heads)
        ids = {each.id for each in found}
        inherited = [each for each in _of_undeleted(store, volume) if each.id not in ids]
        if inherited and not (found or forks.unreadable):
            raise _only_inherited(store, volume, inherited)
        found += inherited if found else []
        return only_one(store, volume, found, forks.unreadable)
    found = [each for each in forks.heads if each.line == line]
    unreadable = [each for each in forks.unreadable if each.line_tag in ("", store.tag(line))]
    return only_one(store, f"{volume} on the fork {line}", found, unreadable)


def _of_undeleted(store: Store, volume: str) -> list[Manifest]:
    """Return the backups that `restore --all` would take for an undeleted volume of this name.

    Until it has one of its own, the name alone may lead to that of a deleted namesake.
    """
    marks = deletions.load(store).including(store.known_fates)
    if not marks.has_undeleted(volume):
        return []
    heads = lines.heads_of(store, store.manifests(on_damage=lambda _: None))
    return take_census(heads, marks).running.get(volume, [])


def _only_inherited(store: Store, volume: str, backups: list[Manifest]) -> NoSuchThing:
    error = no_backup(store, volume)
    error.why = f"{volume} was undeleted, and has had no backup since"
    for each in backups:
        error.why += f"\nits last backup before that is {each.id}, listed under {each.volume}"
    error.advice = Advice(f"name it by its id: {' or '.join(each.id for each in backups)}")
    return error


def read_forks(store: Store, volume: str) -> Forks:
    damages: list[Damaged] = []
    heads = lines.heads_of(store, store.manifests(damages.append, volume))
    entries = {each.id: each for each in store.index(volume)} if damages else {}
    return forks_of(store, volume, heads, damages, entries)


def forks_of(
    store: Store,
    volume: str,
    heads: list[Manifest],
    damages: list[Damaged],
    entries: Mapping[str, Entry],
) -> Forks:
    """Place the damaged manifests among a volume's forks, by their `entries` in the index."""
    succeeded = {older for each in heads for older in each.succeeds}
    newest = {store.tag(each.line): each.id for each in heads}
    #: By the tag of a fork: its newest backup that is damaged, but that another fork continues.
    continued: dict[str, str] = {}
    unreadable = []
    for damage in damages:
        backup_id = damage.key.partition("/")[2]
        entry = entries.get(backup_id)
        if entry is None:
            unreadable.append(Unreadable(damage, backup_id, ""))
        elif entry.volume != store.tag(volume) or backup_id < newest.get(entry.line, ""):
            continue
        elif backup_id in succeeded:
            continued[entry.line] = max(backup_id, continued.get(entry.line, ""))
        else:
            unreadable.append(Unreadable(damage, backup_id, entry.line))
    return Forks(
        [each for each in heads if store.tag(each.line) not in continued],
        [each for each in unreadable if each.id > continued.get(each.line_tag, "")],
    )


def only_one(
    store: Store, volume: str, found: list[Manifest], unreadable: list[Unreadable]
) -> Manifest:
    """Return the only backup that may have a volume's newest data. Raises ReplError."""
    if len(found) > 1:
        what = f"Two forks of {volume} compete, so none is the latest."
        error = NoLatest(what, "\n".join(map(describe, found)), found, code="LINES_COMPETE")
        error.advice += "for `backup follow`, name its fork with --line"
        raise error
    if not found:
        raise unreadable[0].damage if unreadable else no_backup(store, volume)
    for each in unreadable:
        # Only release 0.3 leaves a backup out of the index, and it knows no forks.
        if each.line_tag or each.id > found[0].id:
            what = f"The latest backup of {volume} is not known."
            why = f"{each.damage.why}, and may have newer data than any that can be read"
            raise NoLatest(what, why, found, code="BACKUP_DAMAGED")
    if missing := lines.missing_set_members(store, found[0]):
        what = f"No backup of {volume} counts as the latest."
        why = (
            f"each backup of its fork is in an incomplete set. That of {found[0].id} lacks "
            f"{', '.join(each.volume for each in missing)}"
        )
        raise NoLatest(what, why, found, code="SET_INCOMPLETE")
    if twins.is_marked(store, found[0].line):
        raise refusal_of_twins(store, found[0])
    return found[0]


def refusal_of_twins(store: Store, newest: Manifest) -> Refused:
    """Return the error for a fork whose newest backup may be a clone's."""
    listing = f"replctl backup list {store.backend.words}"
    return Refused(
        f"The latest backup of {newest.volume} is not known.",
        f"{twins.describe(newest.volume)}. Backup {newest.id} may be the clone's",
        Advice(
            Step("name a backup by its id, after a look at it with `backup mount`", listing),
            twins.advice(store, newest.volume).after("to make `latest` work again"),
        ),
        code="LINES_COMPETE",
    )


def require_no_activation(store: Store, backup: Manifest) -> None:
    """Raise NoLatest if the store knows that a standby has gone on after this backup."""
    for each in activations.since(store, backup.root_line).values():
        if not each.outdates(store, backup):
            continue
        why = "a standby of it was activated, and the record of where is damaged"
        if each.volume:
            why = f"a standby of it was activated on {each.node} as {each.volume}"
        step = "if that site still exists, back the volume up there first"
        if not each.displaces(store, backup.volume, (backup.line, backup.root_line)):
            step += f", and restore {each.present_name(store)}@{LATEST} instead"
        raise NoLatest(
            f"Backup {backup.id} may not have the newest data of {backup.volume}.",
            f"{why}. That backup lacks what was written there",
            [backup],
            step,
            code="LATEST_SUPERSEDED",
        )


def for_standby(store: Store, volume: str, line: str) -> tuple[Manifest | None, Manifest | None]:
    """Return the newest backup of a line, and the volume's newest if that is of another line.

    Raises Damaged for a newer manifest that cannot be read, because it may be either.
    """

    def refuse(damage: Damaged) -> None:
        raise damage

    rival = None
    for each in store.manifests(refuse, volume):
        if each.line == line:
            return each, rival
        rival = rival or each
    if rival is None:
        raise no_backup(store, volume)
    return None, rival


def describe(backup: Manifest) -> str:
    """Return a backup's line, and what else an operator needs to choose."""
    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(backup.made_at_s))
    parent = f", begun from {backup.parent_line}," if backup.parent_line else ""
    return f"fork {backup.line}{parent} has {backup.id}, taken {taken} on {backup.node}"


def no_backup(store: Store, of_what: str) -> NoSuchThing:
    why = "the name is mistyped, or its first backup is not published yet"
    if new_name := store.renamed_to(of_what):
        why = f"{of_what} was renamed, and its backups are now those of {new_name}"
    return NoSuchThing(
        f"The store {store.location} has no backup of {of_what}.",
        why,
        f"replctl backup list {store.backend.words}",
        code="NO_SUCH_BACKUP",
    )
