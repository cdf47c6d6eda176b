"""Sets beside single backups, prunes and faults. The checkers never read a manifest's `members`.

`data` mounts `wal`, and `web` has a schedule of its own. An operator backs up any of them together.
"""

import contextlib
import random
from collections import Counter

from repl.backup.history import choosing
from repl.backup.history.proof import DAY_S
from repl.backup.restoring import instants
from repl.backup.restoring.restore import BackupImage
from repl.backup.store.store import Store
from repl.backup.taking import schedule
from repl.backup.upkeep import upkeep
from repl.backup.upkeep.prune import prune
from repl.messages.errors import ReplError
from tests.backup.model.imperfect import HONEST, Imperfect, Killed
from tests.backup.model.sites import CHUNKS, Site
from tests.backup.model.world import HOUR_S, OFFSETS_S, STEPS
from tests.backup.scene import KEY, new_store, publish_set


class Leader(Site):
    """A volume whose schedule covers `mounted` too."""

    mounted = ()

    def back_up(self, _percent, before_publishing):
        return self._world.back_up([self, *self.mounted], before_publishing)


class Interruptible(Imperfect):
    """It can also stop a command between two manifests, which a random fault hardly ever does."""

    def __init__(self, on_delete, on_published):
        super().__init__(on_delete)
        self._on_published = on_published

    def put(self, key, data):
        super().put(key, data)
        if key.startswith("backups/"):
            self._on_published()


class SetWorld:
    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.now_s = 1_800_000_000
        self.seen = Counter()
        #: The data of each snapshot, by its id.
        self.cuts = {}
        #: Oldest first. Each has the line of each of its snapshots, the first volume's first.
        self._instants = []
        self.backend = Interruptible(self._on_delete, self._on_published)
        self.store = new_store(self.backend)
        self.data, self.wal, self.web = (Leader(self, name) for name in ("data", "wal", "web"))
        self.data.mounted = [self.wal]
        self._sites = [self.data, self.wal, self.web]
        self._manifests = {}
        #: The `last` and the volume of each running command that applies rules.
        self._rules = []
        self._between_manifests = None

    def new_id(self):
        return f"{self.dice.getrandbits(63):016x}"

    def on_cut(self, manifest, replica):
        self.cuts[manifest.snapshot_id] = replica.data
        self._instants[-1][manifest.snapshot_id] = manifest.line

    def back_up(self, sites, before=lambda: None):
        self._instants.append({})
        return publish_set(self.store, [each.cut() for each in sites], before)[0]

    # The steps.

    def play(self):
        dice = self.dice
        for _ in range(STEPS):
            self.now_s += dice.choice((60, HOUR_S, HOUR_S, DAY_S))
            site = dice.choice(self._sites)
            site.write(dice.randrange(CHUNKS), dice.choice("abcdefghijkl"))
            what = dice.choice(("run",) * 30 + ("lose", "lose", "clock", "force"))
            if what == "run":
                self._run_beside_a_fault()
            elif what == "clock":
                site.offset_s = dice.choice(OFFSETS_S)
            elif what == "force":
                site.lose_peer()
                site.force()
            elif present := self._present():  # as a prune of release 0.5 may do
                del self.backend.objects[f"backups/{dice.choice(list(present.values())).id}"]
            self._judge_latest()
        self._judge_calm()

    def _run_beside_a_fault(self):
        dice = self.dice
        fault = dice.choice(("",) * 12 + HONEST + ("stray 404",))
        meanwhile = dice.choice((None, None, None, self._prune))
        self._between_manifests = dice.choice((None, None, None, self._kill, self._prune))
        self.backend.expect(fault, int(dice.expovariate(1 / 60)), meanwhile)
        command = dice.choice((self._turn,) * 5 + (self._create,) * 2 + (self._prune,))
        with contextlib.suppress(ReplError, Killed):
            command()
        self.backend.expect()
        self._between_manifests = None

    def _on_published(self):
        happening = self._between_manifests
        self._between_manifests = None
        if happening is not None:
            happening()

    def _kill(self):
        self.backend.expect("kill")

    def _create(self):
        self.back_up(self.dice.sample(self._sites, self.dice.randint(1, 3)))

    def _turn(self, site=None):
        site = site or self.dice.choice((self.data, self.data, self.web))
        keep = site.history.keep
        rules = schedule.Rules(HOUR_S, keep, mounted=[each.name for each in site.mounted])
        with self._applying(keep["last"], site.name):
            schedule.take_turn(self.store, site, rules, site.clock, site.uptime)

    def _prune(self):
        last = self.dice.randint(1, 3)
        volume = self.dice.choice((None, "data", "wal", "web"))
        with self._applying(last, volume):
            prune(self.store, upkeep.unwanted_backups(self.store, volume, {"last": last}, (), ()))

    @contextlib.contextmanager
    def _applying(self, last, volume):
        complete = self._complete()
        self._rules.append((last, volume))
        try:
            yield
        finally:
            self._rules.pop()
        if not self._rules:
            present = self._present().keys()
            for each in complete:
                assert each.keys() <= present or present.isdisjoint(each), "a set is taken apart"

    # The checkers.

    def _true_store(self):
        store = Store.open(self.backend.as_it_is(), KEY)
        store.threads = 1
        return store

    def _present(self):
        """Return the manifests in the store, by their snapshots' ids."""
        keys = [key for key in self.backend.objects if key.startswith("backups/")]
        for key in keys:
            if key not in self._manifests:
                self._manifests[key] = self._true_store().manifest_at(key)
        return {self._manifests[key].snapshot_id: self._manifests[key] for key in keys}

    def _complete(self):
        present = self._present().keys()
        return [each for each in self._instants if each.keys() <= present]

    def _instant_of(self, backup):
        return next(each for each in self._instants if backup.snapshot_id in each)

    def _on_delete(self, key):
        if not key.startswith("backups/"):
            return
        complete = self._complete()
        instant = self._instant_of(self._manifests[key])
        if instant not in complete:
            return
        newer = [list(each.values()) for each in complete[complete.index(instant) + 1 :]]
        lines = list(instant.values())
        assert any({*lines} <= {*each} for each in newer), "the newest complete set is deleted"
        last, volume = self._rules[-1]
        first = self._present()[next(iter(instant))]
        assert volume in (None, first.volume), "another volume's rule deletes a set"
        # A prune that runs meanwhile may have had a weaker rule, but has deleted this set then.
        assert sum(each[0] == lines[0] for each in newer) >= last, "fewer are left than `keep` says"
        self.seen["set expired" if len(instant) > 1 else "backup expired"] += 1

    def on_standing(self, _site, standing):
        if standing.newest is not None:
            published = {each.snapshot_id for each in self._manifests.values()}
            published |= self._present().keys()
            assert self._instant_of(standing.newest).keys() <= published, "the status has a part"

    def _judge_latest(self):
        store = self._true_store()
        complete = self._complete()
        latest = {}
        for site in self._sites:
            with contextlib.suppress(ReplError):
                found = choosing.latest(store, site.name)
                latest[found.line] = found
        for line, backup in latest.items():
            instant = self._instant_of(backup)
            own = [each for each in complete if line in each.values()]
            assert own[-1:] == [instant], "the latest is not the newest complete one"
            said = " ".join(instants.warnings_for_one(store, backup, "latest"))
            self.seen["passed over"] += "incomplete" in said
            for other in filter(None, map(latest.get, instant.values())):
                if other.snapshot_id not in instant:
                    assert f"{other.volume}@latest" in said, "two instants are mixed in silence"
                    its_said = " ".join(instants.warnings_for_one(store, other, "latest"))
                    assert f"{backup.volume}@latest" in its_said, "a newer one is mixed in silence"
                    self.seen["mixed"] += 1

    def _judge_calm(self):
        """Every backup restores, and the schedule leaves no more of its sets than `keep` says."""
        last = self.data.history.keep["last"]
        for _ in range(last + 1):
            self.now_s += DAY_S
            self._turn(self.data)
        store = self._true_store()
        present = self._present()
        for snapshot_id, each in present.items():
            assert BackupImage(store, each).read(0, each.size_bytes) == self.cuts[snapshot_id]
        lines = [self.data.line_id, self.wal.line_id]
        own = [each for each in self._instants if list(each.values()) == lines]
        assert [each for each in own if each.keys() & present] == own[-last:], "a remnant stays"
