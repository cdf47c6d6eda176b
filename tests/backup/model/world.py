"""The steps that a seed draws, and the checkers. They judge by a record of their own."""

import contextlib
import math
import random
from collections import Counter
from dataclasses import dataclass

from repl.backup.history import choosing, lines
from repl.backup.history.proof import DAY_S
from repl.backup.restoring import standby
from repl.backup.restoring.restore import differences
from repl.backup.store import names
from repl.backup.store.store import Store
from repl.backup.taking import schedule
from repl.backup.upkeep.check import check, record_check
from repl.backup.upkeep.prune import prune
from repl.messages.errors import ReplError
from tests.backup.model.imperfect import HONEST, LIES, Imperfect, Killed
from tests.backup.model.sites import CHUNKS, Site
from tests.backup.scene import CHUNK_BYTES, KEY, new_store

STEPS = 70
HOUR_S = 3600
OFFSETS_S = (0, 0, 0, 365 * DAY_S, -365 * DAY_S, HOUR_S, -HOUR_S)
#: A clock that is ahead by less than a proof's age cannot be noticed.
SLACK_S = 2 * HOUR_S


@dataclass
class Cut:
    """The instant of a backup."""

    number: int
    volume: str
    line: str
    data: bytes
    #: The instants that the volume has passed through, or whose backups it descends from.
    ancestors: set


@dataclass
class Promise:
    """A `keep` that a site has had. It holds while it is in effect, and for a day after that."""

    last: float
    ended_s: float = math.inf
    #: Whether a turn has ended under it. Otherwise only its node may know of it.
    is_stored: bool = False


def promise_of(keep):
    return Promise(keep.get("last", math.inf))


class World:
    def __init__(self, seed):
        self.dice = dice = random.Random(seed)
        self.now_s, self.cuts, self.seen = 1_800_000_000, {}, Counter()
        self.backend = Imperfect(self._on_delete)
        self.store = new_store(self.backend)
        self.sites = home, _far, _neighbour = [Site(self, name) for name in ("db", "db", "web")]
        self._read_back_percent = dice.choice((4, 100, 100))
        #: By site, oldest first. Before its schedule began, every backup was kept.
        self._promises = {
            site: [Promise(math.inf, self.now_s, is_stored=True), promise_of(site.history.keep)]
            for site in self.sites
        }
        #: For each running command that applies rules: how many backups of a line it must leave.
        self._must_leave = []
        #: The backups that an operator deletes by their ids, and the root lines with a mark.
        self._ordered, self._marked, self._activated = set(), set(), set()
        self._is_misled = False
        #: The keys of the chunks and pages of each backup that has been seen to restore.
        self._needs = {}
        home.write(0, "a")
        self.sites[1].follow(home.back_up())

    def new_id(self):
        return f"{self.dice.getrandbits(63):016x}"

    def on_cut(self, manifest, replica):
        ancestors = {*replica.bookmarks}.union(
            *(self.cuts[each].ancestors for each in replica.bookmarks if each in self.cuts)
        )
        cut = Cut(len(self.cuts), manifest.volume, manifest.line, replica.data, ancestors)
        self.cuts[manifest.snapshot_id] = cut

    # The steps.

    def play(self):
        for _ in range(STEPS):
            self.now_s += self.dice.choice((1, 60, HOUR_S, HOUR_S, DAY_S))
            site = self.dice.choice(self.sites)
            if self.dice.random() < 0.4:
                self._happen(site)
            else:
                if self.dice.random() < 0.3:
                    self._change_node(site)
                self._run_beside_a_fault(site)
                with contextlib.suppress(ReplError):
                    self._judge_latest(choosing.latest(self._true_store(), "db"))
            self._judge_backups()
        self._judge_calm()

    def play_rules(self):
        """Play only the steps that matter to one schedule's `keep`.

        In `play`, an operator's prunes leave few backups that a wrong rule could delete.
        """
        dice = self.dice
        site = self.sites[2]
        for _ in range(STEPS):
            self.now_s += dice.choice((60, HOUR_S, HOUR_S, 5 * HOUR_S, 11 * HOUR_S))
            what = dice.choice(
                ("turn",) * 8 + ("node",) * 4 + ("create", "create", "clock", "harm")
            )
            if what == "node":
                self._change_node(site)
            elif what == "create":
                site.back_up()
            elif what == "clock":
                site.offset_s = dice.choice(OFFSETS_S)
            elif what == "harm":
                for key in list(self.backend.keys("retention")):
                    self.backend.harm(key, dice.choice(("lost", "rotten", "EIO")), self.now_s)
            else:
                fault = dice.choice(("",) * 12 + HONEST + LIES)
                self.backend.expect(fault, int(dice.expovariate(1 / 10)))
                with contextlib.suppress(ReplError, Killed):
                    self._turn(site, is_calm=not fault)
                self.backend.expect()
        site.offset_s = 0
        self._judge_end_of_day(site)

    def play_standby(self):
        """Play only the steps that matter to the order in which a standby takes backups.

        In `play`, a standby hardly ever holds a backup that was dated ahead and is deleted since.
        """
        dice = self.dice
        home, far, _neighbour = self.sites
        for _ in range(STEPS):
            self.now_s += HOUR_S
            what = dice.choice(("create", "create", "update", "update", "delete", "clock"))
            if what == "create":
                home.write(dice.randrange(CHUNKS), dice.choice("abcdefghijkl."))
                home.back_up()
            elif what == "update":
                with contextlib.suppress(ReplError):
                    self._update(far, is_calm=True)
                    self.seen["_update"] += 1
            elif what == "delete":
                self._delete(home, True)
            else:
                home.offset_s = dice.choice(OFFSETS_S)

    def _happen(self, site):
        dice, backend = self.dice, self.backend
        what = dice.choice(("write",) * 4 + ("harm",) * 3 + ("clock", "lose", "force", "activate"))
        if what == "harm":
            others = ("damaged", "proofs", "upkeep", "backups", "retention")
            folder = dice.choice(("chunks",) * 6 + others)
            if keys := sorted(key for key in backend.objects if key.startswith(folder)):
                backend.harm(dice.choice(keys), dice.choice(("lost", "rotten", "EIO")), self.now_s)
        elif what == "clock":
            site.offset_s = dice.choice(OFFSETS_S)
        elif what == "activate" and site.standby and not site.unmarked:
            # It takes over from the other site, whichever line that has begun meanwhile.
            self._activated.update((site.standby["root_line"], *(it.root for it in self.sites[:2])))
            site.activate()
        elif what == "lose":
            site.lose_peer()
        elif what == "force" and not site.standby:
            site.force()
        elif not site.standby:
            site.write(dice.randrange(CHUNKS), dice.choice("abcdefghijkl."))

    def _change_node(self, site):
        what = self.dice.choice(("keep", "keep", "keep", "reboot", "move"))
        promises = self._promises[site]
        if what == "keep":
            keep = self.dice.choice(({}, {"last": 1}, {"last": 1}, {"last": 2}, {"last": 4}))
            site.set_keep(keep)
            promises[-1].ended_s = self.now_s
            promises.append(promise_of(keep))
        elif what == "reboot":
            site.reboot()
        else:
            site.move()
            promises[:-1] = [each for each in promises[:-1] if each.is_stored]

    def _run_beside_a_fault(self, site):
        dice = self.dice
        fault, meanwhile = dice.choice(("",) * 6 + HONEST + LIES), None
        # A store must show each finished change to a command that runs beside another.
        if fault not in ("short listing", "cache") and dice.random() < 0.3:
            other = dice.choice([each for each in self.sites if each is not site])
            meanwhile = lambda: self._run(other)  # noqa: E731
        self._is_misled = fault in LIES
        self.backend.expect(fault, int(dice.expovariate(1 / 25)), meanwhile)
        self._run(site, is_calm=not (fault or meanwhile))
        self.backend.expect()

    def _run(self, site, is_calm=False):
        commands = [self._prune, self._prune, self._check, self._delete, self._follow]
        commands += [self._update] * 8 if site.standby else [self._turn] * 10 + [self._create] * 3
        commands += [self._mark] * 6 if site.unmarked else []
        command = self.dice.choice(commands)
        try:
            command(site, is_calm)
            self.seen[command.__name__] += 1
        except ReplError as error:
            self.seen[error.code] += 1
        except Killed:
            self.seen["killed"] += 1

    def _turn(self, site, is_calm):
        was_marked, cuts = site.root in self._marked, len(self.cuts)
        try:
            self._take_turn(site, self._read_back_percent)
            self._promises[site][-1].is_stored |= is_calm
        except ReplError as error:
            is_foreign = error.code == "BACKUP_FOREIGN"
            assert not is_foreign or site.root in self._activated, "the active site is displaced"
            raise
        finally:
            is_told = len(self.cuts) == cuts or not (was_marked and is_calm)
            assert is_told, "an old site backs up"

    def _take_turn(self, site, read_back_percent):
        history = site.history
        rules = schedule.Rules(HOUR_S, history.keep, read_back_percent, history.earlier)
        holding = [each for each in self._promises[site] if self.now_s < each.ended_s + DAY_S]
        with self._leaving(max(each.last for each in holding)):
            schedule.take_turn(self.store, site, rules, site.clock, site.uptime)
        self.seen["waiting"] += bool(site.standing.expiring)

    @contextlib.contextmanager
    def _leaving(self, count):
        self._must_leave.append(count)
        try:
            yield
        finally:
            self._must_leave.pop()

    def _create(self, site, _is_calm):
        is_full = self.dice.random() < 0.4
        made = site.back_up(full=is_full)
        if is_full and not self._is_misled and f"backups/{made.id}" in self.backend.objects:
            assert self._restores(self._true_store(), made), "--full has reused a damaged chunk"

    def _prune(self, _site, _is_calm):
        keep = {"last": self.dice.randint(1, 3)}
        with self._leaving(keep["last"]):
            prune(self.store, lines.expired(self.store.manifests(lambda _: None), keep))

    def _delete(self, _site, _is_calm):
        if keys := self.store.records("backups"):
            self._ordered.add(key := self.dice.choice(keys))
            prune(self.store, [key.partition("/")[2]])

    def _check(self, site, _is_calm):
        began_s = site.clock()
        found = check(self.store, read_data=(has_read := self.dice.random() < 0.6))
        record_check(self.store, found, began_s, has_read=has_read)

    def _mark(self, site, _is_calm):
        root = site.unmarked["root_line"]
        site.mark()
        self._marked.add(root)

    def _follow(self, site, _is_calm):
        """Make the old site a standby, or have one change its line."""
        if site.name == "db" and (site.standby or site.root in self._marked):
            try:
                backup = choosing.latest(self.store, "db")
            except ReplError as error:
                self.seen[error.code] += 1
                other = next(each for each in self.sites if each is not site)
                backup = choosing.latest(self.store, "db", other.line_id)
            site.follow(backup)
            assert site.replica.data == self.cuts[backup.snapshot_id].data

    def _update(self, site, is_calm):
        before = site.standby
        backup, question = standby.next_backup(self.store, before, site.name)
        if backup is not None:
            site.apply(backup, before)
            assert site.replica.data == self.cuts[backup.snapshot_id].data
            assert backup.line == before["line"], "a standby has changed its line"
            if not self._is_misled:
                assert backup.position >= before["position"], "a standby has gone back"
        if is_calm:
            own = [b for b in self._readable() if b.line == before["line"]]
            if own and max(each.position for each in own) > before["position"]:
                assert site.standby["position"] > before["position"], "a standby has stopped"
        if question is not None:
            raise question

    # The checkers.

    def _opened(self, backend):
        store = Store.open(backend, KEY)
        store.threads = 1
        return store

    def _true_store(self):
        return self._opened(self.backend.as_it_is())

    def _readable(self):
        return list(self._true_store().manifests(lambda _: None))

    def _restores(self, store, backup):
        image = bytearray(backup.size_bytes)
        with contextlib.suppress(ReplError):
            for offset, data in differences(store, backup):
                image[offset : offset + CHUNK_BYTES] = data
            assert image == self.cuts[backup.snapshot_id].data, "a restore gives other bytes"
            return True
        return False

    def _judge_backups(self):
        """Only what the store has harmed may keep a backup from being restored."""
        backend = self.backend.unharmed()
        for key in backend.keys("backups"):
            if key not in self._needs:
                store = self._opened(backend)
                backup = store.manifest_at(key)
                assert self._restores(store, backup), "a backup is torn"
                pages = backup.stored_pages()
                found = names.stored(name for page in pages for name in (page, *store.page(page)))
                self._needs[key] = {names.key_of("chunks", name) for name in found}
            is_given_up = key not in self.backend.objects or key in self.backend.harmed
            assert is_given_up or self._needs[key] <= backend.objects.keys(), "a chunk is deleted"

    def _on_delete(self, key):
        if not key.startswith("backups/") or key in self._ordered:
            return
        backups = list(self._opened(self.backend.unharmed()).manifests(lambda _: None))
        gone = next(self.cuts[b.snapshot_id] for b in backups if key == f"backups/{b.id}")
        line = [cut.number for b in backups if (cut := self.cuts[b.snapshot_id]).line == gone.line]
        # An operator may have deleted a newer one beside the prune.
        if not any(each not in self.backend.objects for each in self._ordered):
            assert len(line) > self._must_leave[-1], "a backup is deleted against its retention"
        assert gone.number < max(line) or self._ordered, "a line's last backup is deleted"
        self.seen["expired"] += 1

    def _judge_latest(self, latest):
        for line in lines.by_line(each for each in self._readable() if each.volume == "db"):
            if line[0].line != latest.line:
                is_passed = line[0].snapshot_id in self.cuts[latest.snapshot_id].ancestors
                assert is_passed, "the latest lacks what another line has"
                self.seen["succeeded"] += 1

    def on_standing(self, site, standing):
        newest, harmed = standing.newest, self.backend.harmed_at_s
        if not standing.proven_at_s or f"backups/{newest.id}" not in self.backend.objects:
            return
        self._judge_backups()
        self.seen["proven"] += 1
        since_s = standing.proven_at_s - site.offset_s - SLACK_S
        for key in self._needs[f"backups/{newest.id}"]:
            assert harmed.get(key, since_s) >= since_s, "a proof is false"

    def _judge_calm(self):
        """Once the faults end, each schedule has a whole backup, and names the damaged ones."""
        self._is_misled = False
        for key in [*self.store.records("drafts"), *self.store.records("condemned")]:
            del self.backend.objects[key]
        for site in self.sites:
            self.now_s, site.offset_s = self.now_s + DAY_S, 0
            if site.standby or site.root in self._activated:
                continue
            rules = schedule.Rules(HOUR_S, {}, 100)
            schedule.take_turn(self.store, site, rules, site.clock, site.uptime)
            told, store = site.standing, self._true_store()
            assert self.cuts[told.newest.snapshot_id].data == site.replica.data
            assert self._restores(store, told.newest), "the newest backup is not mended"
            assert told.proven_at_s == self.now_s, "a whole backup is not proven"
            own = [each for each in self._readable() if each.volume == site.name]
            damaged = {each.id for each in own if not self._restores(store, each)}
            assert damaged == {*told.damaged} & {each.id for each in own}, "the damage is not told"
            self.seen["damaged"] += len(damaged)
            self._judge_end_of_day(site)

    def _judge_end_of_day(self, site):
        """A weaker rule names what it will delete, and does so after a day."""
        site.set_keep({})
        site.set_keep({"last": 1})
        rules = schedule.Rules(HOUR_S, {"last": 1}, 100, site.history.earlier)
        with self._leaving(math.inf), contextlib.suppress(ReplError):
            schedule.take_turn(self.store, site, rules, site.clock, site.uptime)
        named = {backup for each in site.standing.expiring for backup in each["ids"]}
        assert all(map(self.store.has_backup, named)), "a backup is named, and gone already"
        self.now_s += DAY_S
        # A damaged manifest or page stops the collection, which comes after the rules.
        with self._leaving(1), contextlib.suppress(ReplError):
            schedule.take_turn(self.store, site, rules, site.clock, site.uptime)
        assert not any(map(self.store.has_backup, named)), "the day does not end"
