"""An operator who picks each command at random, and sometimes types what the last one advised."""

import itertools
import random
from dataclasses import replace

from tests.orders.backups import STORE
from tests.orders.names.lines import Line, lines_in

NAMES = ("a", "b", "c")
SNAPSHOT = "nightly"
LABELS = ("pve/vm-1", "pve/vm-2")
LIMITS = ("iops_limit=500", "snapshot_size=64MiB", "snapshots.daily=3")
REPEATED_MAX = 6
#: The seeds take turns in which of these they surely have.
SUBJECTS = ("names", "copies", "clones", "schedules", "restores", "settings", "standbys")
#: The commands that the model knows. The operator skips other advice.
VERBS = {"create", "clone", "rename", "delete", "undelete", "set", "move"}
VERBS |= {"snapshot create", "snapshot delete"}
VERBS |= {f"backup {each}" for each in ("create", "restore", "follow", "activate", "update")}


class Operator:
    """Each habit plays one step, or returns False if it does not apply now."""

    def __init__(self, world):
        self._world = world
        self._dice = dice = random.Random(f"habits of {world.seed}")
        self.successes = 0
        #: The commands to repeat: those that have succeeded, or were killed.
        self._typed = []
        self._advice = []
        self._cluster = ""
        # Each seed has a few subjects, so that rare sequences are common in some.
        subjects = {
            "names": [self._rename, self._delete, self._undelete, self._regret],
            "copies": [self._move, self._undelete_listed, self._rename, self._regret],
            "clones": [self._snapshot, self._snapshot, self._clone, self._clone, self._repeat],
            "schedules": [self._schedule, self._schedule, self._wait, self._back_up],
            "restores": [self._back_up, *[self._restore_all, self._limit] * 2],
            "settings": [self._limit, self._label, self._delete],
            "standbys": [self._back_up, self._follow, self._follow, self._lose_replicas],
        }
        rare = [self._purge, self._restore, self._activate, self._prune, self._reboot]
        further = dice.sample(SUBJECTS, dice.choice([0, 0, 0, 1, 2, 4]))
        self.subjects = list(dict.fromkeys([SUBJECTS[world.seed % len(SUBJECTS)], *further]))
        self._habits = [habit for each in self.subjects for habit in subjects[each]]
        self._routine = itertools.cycle(dice.sample(self._habits, len(self._habits)))
        self._habits += [self._create, self._repeat, self._take_advice]
        self._habits += dice.sample(rare, min(len(further), 2))
        self._others = [*rare, *(habit for each in subjects.values() for habit in each)]

    async def step(self, number):
        """Let clients write, and play a habit.

        Each step has its own dice, so a change of the product leaves most of a seed's steps.
        """
        self._dice = dice = random.Random(f"step {number} of {self._world.seed}")
        for key in sorted(self._world.model.live):
            if dice.random() < 0.5:
                self._world.write(key)
        while True:
            habit = dice.choice(self._others if dice.random() < 0.1 else self._habits)
            habit = next(self._routine) if dice.random() < 0.5 else habit
            is_of_standbys = habit in (self._follow, self._activate, self._lose_replicas)
            is_far = dice.random() < (0.7 if is_of_standbys else 0.15)
            self._cluster = self._world.clusters[-1 if is_far else 0]
            if await habit() is not False:
                return

    async def _type(self, text, node=""):
        await self._type_line(Line(self._cluster, " ".join(text.split()), node))

    async def _type_line(self, line):
        dice = self._dice
        nodes = self._world.nodes_of(line.cluster)
        node = line.node if line.node in nodes else dice.choice(nodes)
        waits_max = dice.randint(1, 40) if dice.random() < 0.1 else None
        is_success, printed = await self._world.type(replace(line, node=node), waits_max)
        self.successes += is_success
        if (is_success or waits_max) and line not in self._typed[-REPEATED_MAX:]:
            self._typed.append(line)
        self._advice = self._usable(lines_in(printed, line.cluster))

    # Names. Most suit the command, and the others are typing errors.

    def _volumes(self):
        live = sorted(self._world.model.live.items())
        return {name: volume for (cluster, name), volume in live if cluster == self._cluster}

    def _choose(self, names):
        """Mostly take the first in the alphabet, so that many commands meet at one name."""
        names = sorted(names) or [""]
        return names[0] if self._dice.random() < 0.6 else self._dice.choice(names)

    def _pick(self, suitable):
        return self._dice.choice(NAMES) if self._dice.random() < 0.05 else self._choose(suitable)

    def _live(self):
        return self._pick(self._volumes())

    def _free(self):
        return self._pick(each for each in NAMES if each not in self._volumes())

    async def _vacate(self, name, aside_chance=0.5):
        """Mostly make a name free, by renaming its volume or by deleting it. Return the name."""
        if name in self._volumes() and self._dice.random() < 0.9:
            if (aside := self._free()) and self._dice.random() < aside_chance:
                await self._type(f"rename {name} {aside}")
            else:
                await self._type(f"delete {name} --confirm {name}")
        return name

    def _primary_of(self, name):
        primary = self._world.primary_of((self._cluster, name))
        return primary.node.name if primary else ""

    def _backed_up(self):
        model = self._world.model
        return self._pick(sorted({it.name for it in model.volumes() if model.backups_of(it)}))

    # The habits.

    async def _create(self):
        if len(self._volumes()) > self._dice.randint(0, 1) or not (name := self._free()):
            return False
        setting = self._dice.choice(["", *LIMITS])
        return await self._type(f"create {name} 1MiB {setting}")

    async def _rename(self):
        new_name = self._choose(NAMES)
        if not (name := self._pick(each for each in self._volumes() if each != new_name)):
            return False
        if name != new_name:
            await self._vacate(new_name, aside_chance=0.2)
        return await self._type(f"rename {name} {new_name}")

    async def _delete(self):
        name = self._live()
        return bool(name) and await self._type(f"delete {name} --confirm {name}")

    async def _regret(self):
        return await self._delete() is not False and await self._take_advice()

    async def _purge(self):
        rows = await self._kept_copies()
        if rows and self._dice.random() < 0.7:
            row = self._dice.choice(rows)
            name = row["name"]
            option = f"--id {row[self._dice.choice(['id', 'copy_id'])]}"
            return await self._type(f"delete {name} --purge {option} --confirm {name}")
        name = self._live()
        return bool(name) and await self._type(f"delete {name} --purge --confirm {name}")

    async def _kept_copies(self):
        rows = (await self._world.listing(self._cluster))["deleted"]
        return sorted(rows, key=lambda row: (row["name"], row["cause"], row["node"]))

    async def _undelete(self):
        deleted = [each for each in self._world.model.deleted if each.cluster == self._cluster]
        if not (name := self._pick(each.name for each in deleted[-2:])):
            return False
        new_name = name if self._dice.random() < 0.5 else self._choose(NAMES)
        await self._vacate(new_name)
        return await self._type(f"undelete {name} {_option_as(name, new_name)}")

    async def _undelete_listed(self):
        """Look at a kept copy, mostly at a former replica of a volume that still runs."""
        if not await self._kept_copies():
            return False
        new_name = await self._vacate(self._choose(NAMES), aside_chance=0.9)
        rows = await self._kept_copies()
        live = {f"{each.seen.entry_id:016x}" for each in self._volumes().values()}
        formers = [each for each in rows if each["id"] in live and self._dice.random() < 0.9]
        row = self._dice.choice(formers or rows)
        options = f"--id {row['copy_id']} {_option_as(row['name'], new_name)} --lose-data"
        return await self._type(f"undelete {row['name']} {options}")

    async def _move(self):
        volume = self._volumes().get(self._live())
        if volume is None or len(self._world.nodes_of(self._cluster)) < 3:
            return False
        leaving = self._dice.choice(sorted(volume.seen.nodes))
        return await self._type(f"move {volume.name} --from {leaving} --timeout 60")

    async def _snapshot(self):
        if not (volume := self._volumes().get(self._live())):
            return False
        if SNAPSHOT in volume.snapshots:
            await self._type(f"snapshot delete {volume.name} {SNAPSHOT}")
        return await self._type(f"snapshot create {volume.name} {SNAPSHOT}")

    async def _clone(self):
        volumes = self._volumes()
        names = [name for name, each in volumes.items() if SNAPSHOT in each.snapshots]
        has_snapshot = names and self._dice.random() < 0.8
        if not (original := self._pick(names if has_snapshot else volumes)):
            return False
        source = f"{original}@{SNAPSHOT}" if has_snapshot else original
        name = self._choose(each for each in NAMES if each != original)
        if self._dice.random() < 0.3:
            await self._vacate(name)
        return await self._type(f"clone {source} {name} --timeout 60")

    async def _limit(self):
        if not (volume := self._volumes().get(self._live())):
            return False
        keys = (each.partition("=")[0].partition(".")[0] for each in LIMITS)
        removals = [f"{key}=" for key in keys if key in volume.seen.settings]
        word = self._dice.choice(removals if removals and self._dice.random() < 0.6 else LIMITS)
        return await self._type(f"set {volume.name} {word}")

    async def _label(self):
        name = self._live()
        label = self._dice.choice([*LABELS, "''"])
        return bool(name) and await self._type(f"set {name} --owner {label}")

    async def _schedule(self):
        if not (volume := self._volumes().get(self._live())):
            return False
        dice = self._dice
        every = f"backup.every={dice.choice(['1d', '1d', '6h', '1m'])}"
        keep = f"backup.keep.last={dice.choice([1, 2, 3])}"
        words = f"backup.store={STORE} {every} {keep}"
        if "backup" in volume.seen.settings:
            words = dice.choice([every, every, keep, "backup="])
        return await self._type(f"set {volume.name} {words}")

    async def _back_up(self):
        name = self._live()
        return bool(name) and await self._type(f"backup create {name} {STORE}")

    async def _prune(self):
        name = self._backed_up()
        return bool(name) and await self._type(
            f"backup prune {STORE} --volume {name} --keep-last 1"
        )

    async def _restore(self):
        source = self._backed_up()
        name = self._live()
        text = f"backup restore {STORE} {source}@latest --volume {name} --confirm {name}"
        return bool(source and name) and await self._type(text, self._primary_of(name))

    async def _restore_all(self):
        if not (name := self._backed_up()):
            return False
        if self._dice.random() < 0.4:
            await self._vacate(name)
        words = self._dice.choice([name, name, ""])
        option = self._dice.choice(["--enable", "--enable", "--no-enable"])
        return await self._type(f"backup restore --all {STORE} {words} {option}")

    async def _follow(self):
        source = self._backed_up()
        if not source:
            return False
        home = self._world.clusters[0]
        name = source if self._cluster != home else self._live()
        if name and name not in self._volumes():
            await self._type(f"create {name} 1MiB")
        text = f"backup follow {STORE} {source} {name} --confirm {name}"
        return bool(name) and await self._type(text, self._primary_of(name))

    async def _activate(self):
        name = self._pick(name for name, each in self._volumes().items() if each.sources)
        return bool(name) and await self._type(f"backup activate {name}", self._primary_of(name))

    async def _repeat(self):
        return bool(self._typed) and await self._type_line(
            self._dice.choice(self._typed[-REPEATED_MAX:])
        )

    # Advice.

    def _usable(self, lines):
        """Fill in what an advice leaves to the reader, and leave out what the model lacks."""
        usable = []
        for line in lines:
            words = {"STORE": STORE, "NAME": self._free() or NAMES[0]}
            line = replace(line, text=" ".join(words.get(it, it) for it in line.text.split()))
            if _is_known(line):
                usable.append(line)
        return usable

    async def _take_advice(self):
        """Type what the last command has advised, or else what `list` does."""
        advice = self._advice
        for volume in () if advice else (await self._world.listing(self._cluster))["volumes"]:
            advice = advice or self._usable(lines_in(f":  {volume['next']}", self._cluster))
        if not advice:
            return False
        return await self._type_line(advice[0 if self._dice.random() < 0.8 else -1])

    # What happens without a command.

    async def _wait(self):
        self.successes += 2  # it costs as much
        await self._world.pass_hours(self._dice.choice([1, 13, 26, 50]))

    async def _reboot(self):
        await self._world.reboot(self._dice.choice(self._world.nodes_of(self._cluster)))

    async def _lose_replicas(self):
        model = self._world.model
        copied = [
            name for name, it in self._volumes().items() if it.sources or model.backups_of(it)
        ]
        key = self._cluster, self._pick(copied)
        if self._world.primary_of(key) is None:
            return False
        await self._world.lose_replicas(key)
        self._advice = []
        await self._take_advice()
        return True


def _is_known(line):
    """Return whether a command is complete, and is one that the model knows."""
    if any(each.isupper() or each in ("--help", "--dry-run") for each in line.words):
        return False
    if line.verb == "backup restore":
        return "--all" in line.options or "--volume" in line.options
    return line.verb in VERBS


def _option_as(name, new_name):
    return "" if new_name == name else f"--as {new_name}"
