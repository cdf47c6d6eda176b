"""One turn of a volume's schedule: back up, check, heal, apply the rules, and collect chunks.

Only the survey and the collection read other volumes' objects. Each runs once a day for the whole
store, in the first turn that finds it due.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from repl.backup.history import activations, choosing, lines, proof, twins
from repl.backup.history.activations import Activation
from repl.backup.history.proof import DAY_S, SKEW_S, SLICES, BackupProof, credible
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.create import Source
from repl.backup.upkeep import retention
from repl.backup.upkeep.check import check, check_some
from repl.backup.upkeep.prune import prune, warning_of_0_3
from repl.config.backups import READ_BACK_PERCENT
from repl.config.retention import KEPT_EVERYTHING, EarlierKeep, KeepHistory, Uptime, advanced
from repl.messages.errors import Refused, ReplError
from repl.messages.expiry import ExpiryStatus
from repl.messages.steps import Advice, Step

#: The objects that tell when the store was last surveyed, and its chunks collected.
SURVEY: Final = "upkeep/survey"
COLLECTION: Final = "upkeep/collection"
#: For so long, other turns leave such work to the one that has begun it.
CLAIM_S: Final = 3600
#: The most backups that a line of advice names. It must fit into a notice to the peer.
ADVISED_IDS_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Rules:
    every_s: int
    keep: Mapping[str, int]
    read_back_percent: float = READ_BACK_PERCENT
    #: The earlier rules that this node knows of. The store's history may lack them.
    earlier: Sequence[EarlierKeep] = ()
    #: Whether this node ran the schedule with release 0.4, and has seen no change since.
    is_from_0_4: bool = False
    #: The name with which the volume was made, if known. The history of `keep` stays under it.
    first_name: str = ""
    #: The other volumes that each backup covers.
    mounted: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Standing:
    """What a turn has found so far. A time of 0 means never."""

    #: The newest backup of the volume's line.
    newest: Manifest | None
    checked_at_s: int
    proven_at_s: int
    damaged: list[str]
    #: What the operator should know, although nothing has failed.
    notices: list[str]
    #: Whether another turn has begun today's survey, and not ended it.
    is_waiting: bool
    #: The backups that only an earlier `keep` keeps. None until the turn has found that out.
    expiring: list[ExpiryStatus] | None = None


class ScheduledVolume(Protocol):
    """The volume whose turn it is."""

    @property
    def name(self) -> str: ...

    def line(self) -> tuple[str, str]:
        """Return the ids of its line and of its root line."""
        ...

    def back_up(
        self, compared_percent: float, before_publishing: Callable[[], None], /
    ) -> Manifest:
        """Publish a backup, as `create` does, with the rules' period as its `every_s`.

        If the rules name mounted volumes, publish a set, and return its first backup.
        """
        ...

    def tell(self, standing: Standing) -> None: ...


def is_of_period(made_at_s: int, now_s: int, every_s: int, passed_s: int = 0) -> bool:
    """Return whether a backup counts for the period of `now_s`, which was `passed_s` ago."""
    return now_s - now_s % every_s <= made_at_s <= now_s + passed_s + min(SKEW_S, every_s)


def take_turn(
    store: Store,
    volume: ScheduledVolume,
    rules: Rules,
    clock: Callable[[], int],
    uptime: Callable[[], Uptime],
) -> None:
    """Do what is due. `clock` gives the leader's time of day. Raises ReplError."""
    _Turn(store, volume, rules, clock, uptime).run()


def notices_of_lines(store: Store, heads: list[Manifest], line: str) -> list[str]:
    """Return what the operator of `line` should know, given each line's newest backup."""
    rivals, found = lines.contenders(heads), []
    if len(rivals) > 1:
        other = next(each for each in rivals if each.line != line)
        found.append(f"another fork competes for `latest`: {choosing.describe(other)}")
    if heads and twins.is_marked(store, line):
        found.append(twins.warning(store, heads[0].volume))
    if len(heads) > 1 and store.admits_0_3:
        found.append(warning_of_0_3(store))
    return found


def taken_over(volume: str, activation: Activation) -> str:
    where = f" on {activation.node} as {activation.volume}" if activation.volume else ""
    return f"a standby of {volume} was activated{where}, with backup {activation.backup}"


def require_no_blank_rival(store: Store, source: Source) -> None:
    """Refuse to begin a fork with a blank volume, if another fork of that name has data.

    Such a volume usually waits for a restore or a `follow`. The two forks would compete, and the
    backup that it waits for would no longer be `latest`.
    """
    new = source.describe()
    heads = lines.indexed_heads(store, store.index_of(new.volume))
    if any(each.line == new.line for each in heads):
        return
    rival = next((each for each in heads if each.stored_pages()), None)
    if rival is None or any(source.data()):
        return
    name = new.volume
    words = store.backend.words
    raise Refused(
        f"{name} is not backed up.",
        f"it is blank, and the store has backups of another {name} with data, such as {rival.id}",
        Advice(
            Step(
                "to get that data", f"replctl backup restore {words} {name}@latest --volume {name}"
            ),
            Step("for a standby", f"replctl backup follow {words} {name} {name}"),
            "for a new volume, do nothing: its backups begin once it has data",
        ),
        code="BACKUP_FOREIGN",
    )


class _PeriodHasBackup(Exception):
    """The other node has published one meanwhile."""


class _Turn:
    def __init__(
        self,
        store: Store,
        volume: ScheduledVolume,
        rules: Rules,
        clock: Callable[[], int],
        uptime: Callable[[], Uptime],
    ) -> None:
        self._store = store
        self._volume = volume
        self._rules = rules
        self._clock = clock
        self._uptime = uptime
        self._began_s = clock()
        self._proofs = self._load_proofs(self._began_s)
        self._line = ""
        self._root_line = ""
        self._history = KEPT_EVERYTHING
        self._expiring: list[ExpiryStatus] | None = None
        self._newest: Manifest | None = None
        #: That backup and the readable others of its set, by volume.
        self._newest_set: dict[str, Manifest] = {}
        #: The volume's backups in any listing so far, because a single one may leave some out.
        self._known: set[str] = set()
        self._notices: list[str] = []
        self._is_waiting = False

    def _load_proofs(self, now_s: int) -> dict[str, BackupProof]:
        names = (self._volume.name, *self._rules.mounted)
        return {name: proof.load(self._store, name, now_s) for name in names}

    @property
    def _damaged(self) -> list[str]:
        return [backup_id for each in self._proofs.values() for backup_id in each.damaged]

    def run(self) -> None:
        try:
            self._look()
            self._update_history()
            try:
                if not self._has_period():
                    self._back_up(unless=self._has_period)
            except ReplError as error:
                # A volume that cannot be read needs its earlier backups all the more.
                if not error.code.startswith("STORE_") and error.code != "BACKUP_FOREIGN":
                    with contextlib.suppress(ReplError):
                        self._check()
                raise
            self._check()
            if self._is_damaged():
                self._back_up(unless=lambda: False)
                self._check()
        except ReplError as error:
            if error.code == "STORE_FULL" and self._rules.keep and self._newest is not None:
                self._apply_rules()
                prune(self._store)
                if self._expiring:
                    error.advice = Advice(self._advice_for_full_store())
            raise
        if self._rules.keep:
            self._apply_rules()
            if self._damaged:
                self._check()
            with self._once_a_day(COLLECTION) as is_due:
                if is_due:
                    prune(self._store)

    # The backup.

    def _look(self) -> None:
        """Find the newest backup, and refuse if a far site has taken over."""
        store, name = self._store, self._volume.name
        self._line, self._root_line = self._volume.line()
        heads = lines.indexed_heads(store, entries := store.index_of(name))
        self._known.update(each.id for each in entries)
        self._newest = next((each for each in heads if each.line == self._line), None)
        if self._newest is not None and lines.missing_set_members(store, self._newest):
            self._newest = None
        self._newest_set = {}
        if self._newest is not None:
            others = store.manifests_of(each.id for each in self._newest.others)
            self._newest_set = {each.volume: each for each in others} | {name: self._newest}
        marks = list(activations.since(store, self._root_line).values())
        self._notices = [taken_over(name, each) for each in marks[:1]]
        self._notices += notices_of_lines(store, heads, self._line)
        self._tell()
        for each in marks:
            if each.displaces(store, name, (self._line, self._root_line)):
                source = each.present_name(store) or name
                words = store.backend.words
                raise Refused(
                    f"{name} is not backed up.",
                    taken_over(name, each),
                    Advice(
                        "that site has the current data, so stop this one's services",
                        Step("back it up at that site", where="that site"),
                        Step(
                            "then",
                            f"replctl backup follow {words} {source} {name} --line {each.line}",
                        ),
                        Step(
                            "only after a rehearsal",
                            f"replctl backup create {name} {words} --overrule",
                        ),
                    ),
                    code="BACKUP_FOREIGN",
                )

    def _has_period(self) -> bool:
        newest = self._newest
        # Another volume's rules may delete a set that this volume is not the first of.
        if newest is None or not newest.is_first:
            return False
        if any(name not in self._newest_set for name in self._rules.mounted):
            return False
        if twins.is_marked(self._store, self._line):  # the newest may be the other copy's
            return False
        passed_s = self._clock() - self._began_s
        return is_of_period(newest.made_at_s, self._began_s, self._rules.every_s, passed_s)

    def _back_up(self, unless: Callable[[], bool]) -> None:
        def look_again() -> None:
            self._look()
            if unless():
                raise _PeriodHasBackup

        # Reading the volume costs no money.
        percent = max(self._rules.read_back_percent, READ_BACK_PERCENT)
        with contextlib.suppress(_PeriodHasBackup):
            made = self._volume.back_up(percent, look_again)
            self._proofs = self._load_proofs(self._clock())
            self._look()
            if self._newest is None or self._newest.id < made.id:
                raise self._store.has_dropped(f"backup {made.id}")

    # The checks.

    def _check(self) -> None:
        """Bring the proofs up to date."""
        store = self._store
        now_s = self._clock()
        with self._once_a_day(SURVEY) as is_due:
            if is_due:
                store.reindex()
                if not check(store).is_marked:
                    raise self._unmarked()
        surveyed_s = credible(store.note(SURVEY).get("done_at_s"), self._clock())
        self._is_waiting = not _is_today(surveyed_s, now_s)
        for name in self._proofs:
            self._check_volume(name, surveyed_s, now_s)

    def _check_volume(self, name: str, surveyed_s: int, now_s: int) -> None:
        store = self._store
        old = self._proofs[name]
        slices = old.slices_to_read(now_s, self._rules.read_back_percent)
        if slices or old.damaged or surveyed_s > old.checked_at_s or store.damaged():
            ids = {each.id for each in store.index(name)}
            newest = self._newest_set.get(name)
            if name == self._volume.name:
                ids |= self._known
            elif newest is not None:
                ids.add(newest.id)
            found = check_some(store, sorted(ids), set(slices), map(bytes.fromhex, old.suspects))
            new = BackupProof(max(surveyed_s, old.checked_at_s), old.shared_at_s, old.read_at_s)
            if slices:  # those behind the image's end have no chunk
                read = [*slices, *range(found.chunks_max, SLICES)]
                newest_id = newest.id if newest else ""
                is_covered = all(each < newest_id for each in found.unread) and found.volumes
                new = new.after_reading(read if is_covered else [], now_s)
            suspects = [each.hex() for each in found.names]
            self._proofs[name] = dataclasses.replace(
                new,
                damaged=found.damaged_backups,
                suspects=suspects,
                through=max(found.volumes.get(name, [""])),
            )
        self._tell()
        if self._proofs[name] != old:
            proof.save(store, name, self._proofs[name])

    def _unmarked(self) -> Refused:
        return Refused(
            f"The store {self._store.location} is damaged.",
            "it does not take the marks of the damaged chunks, so it is full or read-only",
            f"replctl backup check {self._store.backend.words}",
            code="BACKUP_DAMAGED",
        )

    def _is_damaged(self) -> bool:
        return any(each.id in self._damaged for each in self._newest_set.values())

    @contextlib.contextmanager
    def _once_a_day(self, key: str) -> Iterator[bool]:
        """Yield whether this turn is to do a day's work on the whole store.

        The claim only saves requests. Two turns may do the work side by side.
        """
        store, now_s = self._store, self._clock()
        note = store.note(key)
        done_s, claimed_s = (credible(note.get(k), now_s) for k in ("done_at_s", "claimed_at_s"))
        if _is_today(done_s, now_s) or (claimed_s and now_s - claimed_s < CLAIM_S):
            yield False
            return
        store.write_note(key, {"done_at_s": done_s, "claimed_at_s": now_s})
        try:
            yield True
        except BaseException:
            with contextlib.suppress(ReplError):
                store.write_note(key, {"done_at_s": done_s})
            raise
        store.write_note(key, {"done_at_s": now_s})

    # Retention.

    def _update_history(self) -> None:
        """Record this node's rule before any backup is made or deleted under it."""
        store = self._store
        rules = self._rules
        key = retention.key_of(store, rules.first_name or self._volume.name, self._root_line)
        stored = retention.load(store, key)
        before = stored
        is_first_since_0_4 = rules.is_from_0_4 and not store.backend.has(key)
        if is_first_since_0_4 and retention.was_applied(self._backups(), rules.keep, self._damaged):
            before = KeepHistory(dict(rules.keep), [])
        self._history = advanced(before, rules.keep, self._uptime(), rules.earlier, rules.every_s)
        self._expiring = self._judge().waiting if self._history.earlier else []
        self._tell()
        if self._history != stored:
            try:
                retention.save(store, key, self._history)
            except ReplError as error:
                # The checks need no space, and the rules may free some. A day that could not be
                # recorded begins again in the next turn.
                if error.code != "STORE_FULL":
                    raise

    def _apply_rules(self) -> None:
        """Delete the expired backups of the volume's own line, each with its set."""
        if twins.is_marked(self._store, self._line):  # the other copy's would displace them
            return
        verdict = self._judge()
        unwanted = set(verdict.expired)
        # The index may have gained a backup of 0.3 that is dated ahead of this one.
        unwanted -= {each.id for each in self._newest_set.values()}
        is_own = unwanted <= self._known
        self._store.delete_backups(unwanted, self._volume.name if is_own else None)
        self._known -= unwanted
        if verdict.waiting != self._expiring:
            self._expiring = verdict.waiting
            self._tell()

    def _backups(self) -> list[Manifest]:
        return retention.backups_of_line(self._store, self._volume.name, self._line)

    def _judge(self) -> retention.Verdict:
        sets = retention.sets_around(self._store, self._backups(), self._proofs, self._clock())
        return retention.judge(sets, self._line, self._history, self._uptime())

    def _advice_for_full_store(self) -> Advice:
        return Advice(
            "free some space in the store",
            Step(
                "the backups that only an earlier keep covers stay for a day. To delete them "
                "now, check this list, and repeat it without --dry-run",
                f"replctl backup prune {self._store.backend.words} {self._prune_options()} "
                "--dry-run",
            ),
        )

    def _prune_options(self) -> str:
        """Return the options with which a prune deletes waiting backups of this line only."""
        name = self._volume.name
        tag = self._store.tag(self._line)
        if any(each.line != tag for each in self._store.index(name)):
            # Rules would also apply to those lines, which may be of another volume of this name.
            waiting = [each for group in self._expiring or () for each in group["ids"]]
            return " ".join(f"--delete {each}" for each in waiting[:ADVISED_IDS_MAX])
        rules = " ".join(f"--keep-{rule} {count}" for rule, count in self._rules.keep.items())
        return f"--volume {name} {rules}"

    def _tell(self) -> None:
        newest = self._newest_set
        notices = self._notices + [missed(each) for each in newest.values() if each.missed_chunks]
        proven_at_s = min(
            each.proven_at_s(newest[name], self._clock()) if name in newest else 0
            for name, each in self._proofs.items()
        )
        self._volume.tell(
            Standing(
                self._newest,
                min(each.checked_at_s for each in self._proofs.values()),
                proven_at_s,
                self._damaged,
                notices,
                self._is_waiting,
                self._expiring,
            )
        )


def missed(backup: Manifest) -> str:
    return (
        f"the change map missed {backup.missed_chunks} changed chunks, which the backups before "
        f"{backup.id} may lack. Compare the replicas:  replctl verify {backup.volume}"
    )


def _is_today(time_s: int, now_s: int) -> bool:
    return bool(time_s) and time_s // DAY_S >= now_s // DAY_S
