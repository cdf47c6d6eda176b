"""Which bytes each name must have, by the manual's description of each command.

The model knows volumes, snapshots and backups as objects, and never by an id of the product's
choosing. Its rules are `bytes` and `bystander`.
"""

from dataclasses import dataclass, field, replace

BLANK = frozenset()
#: The data of a volume that has lost all its replicas.
LOST = None


@dataclass(frozen=True)
class Seen:
    """A live volume, as found in the catalogue and on the disks."""

    entry_id: int
    #: Its keys, its labels and its size.
    settings: dict
    nodes: frozenset
    data: frozenset | None
    #: By name: the data of the snapshots that an operator has taken.
    snapshots: dict
    is_standby: bool
    #: The ids by which a listing or a backup may refer to it.
    ids: frozenset = field(compare=False)


@dataclass(eq=False)
class Snapshot:
    data: frozenset


@dataclass(eq=False)
class Volume:
    cluster: str
    #: A deleted volume keeps its last name.
    name: str
    #: Each data that it may have now. The next look at the cluster leaves one.
    allowed: set
    #: The snapshot or the volume of which it is a copy.
    origin: object = None
    #: The volumes whose backups count as its own until it has one.
    ancestors: tuple = ()
    #: By name. None if any are right, as in a copy that may lack writes.
    snapshots: dict | None = field(default_factory=dict)
    #: The volumes whose backups it may apply, if it is a standby.
    sources: tuple = ()
    #: `restore --all` has made it, and no client or other command has changed it.
    is_unfinished: bool = False
    seen: Seen | None = None
    history: set = field(default_factory=set)
    ids: set = field(default_factory=set)
    names: set = field(default_factory=set)
    former_sources: tuple = ()

    def stems_from(self, other):
        return self is other or any(each.stems_from(other) for each in self.ancestors)

    def __str__(self):
        return f"{self.name} at {self.cluster}"


class Model:
    """`backups` has all that the store has ever had, oldest first. `fail` takes a rule and why."""

    def __init__(self, backups, fail):
        self._backups = backups
        self._fail = fail
        #: By (cluster, name).
        self.live = {}
        #: In the order of their deletions.
        self.deleted = []

    # What happens between commands.

    def on_write(self, key, write):
        volume = self.live[key]
        volume.allowed = {volume.seen.data | {write}}
        volume.seen = replace(volume.seen, data=volume.seen.data | {write})
        volume.history |= volume.allowed
        volume.is_unfinished = False

    def on_loss(self, key):
        volume = self.live[key]
        volume.allowed = {LOST}
        volume.snapshots = {}
        volume.seen = replace(volume.seen, data=LOST, snapshots={}, is_standby=False)

    def check_unchanged(self, found, cause, but=()):
        """Check the volumes that `cause` has not named. A standby may apply backups meanwhile."""
        for key in sorted((self.live.keys() | found.keys()) - set(but)):
            if key not in self.live or key not in found:
                self._fail("bystander", f"{cause} makes or removes {key}")
            elif difference := self._difference(self.live[key], found[key]):
                self._fail("bystander", f"{cause} changes {self.live[key]}: {difference}")
            else:
                self._adopt(self.live[key], found[key])

    def _difference(self, volume, seen):
        old = volume.seen
        if old.is_standby and seen.data in self._all_backed_up(volume.sources):
            old = replace(old, data=seen.data)
        changed = [key for key in vars(old) if getattr(old, key) != getattr(seen, key)]
        shown = [key for key in changed if key != "ids"]
        return ", ".join(f"{key} {getattr(old, key)} to {getattr(seen, key)}" for key in shown)

    # Commands.

    def on_command(self, line, is_success, found):
        """Check what a command has left. One that fails does nothing, or what it was asked to."""
        cause = f"`{line.text}`"
        named = [(line.cluster, name) for name in self._names_in(line, found)]
        self.check_unchanged(found, cause, but=named)
        if not is_success:
            named = [key for key in named if self._has_changed(key, found)]
        if not named:
            return
        if line.verb == "backup restore" and "--all" in line.options:
            self._restore_all(line, named, found, is_success)
        else:
            getattr(self, f"_{line.verb.replace(' ', '_')}")(line, *line.arguments)
        may_reconfigure = line.verb == "set" or "--all" in line.options
        for key in named:
            self._check_named(key, found.get(key), cause, may_reconfigure)

    def _names_in(self, line, found):
        """Return the names that a command may change. It only reads the others that it has."""
        arguments = line.arguments
        match line.verb:
            case "create" | "set" | "move" | "backup activate" | "backup update":
                return arguments[:1]
            case "snapshot create" | "snapshot delete":
                return arguments[:1]
            case "clone":
                return arguments[1:2]
            case "rename":
                return arguments
            case "delete":
                volume = self.live.get((line.cluster, arguments[0]))
                own_id = volume and f"{volume.seen.entry_id:016x}"
                is_meant = line.options.get("--id", own_id) == own_id
                return arguments if is_meant and "--former-on" not in line.options else []
            case "undelete":
                return [line.options.get("--as", arguments[0])]
            case "backup follow":
                return arguments[2:]
            case "backup restore" if "--all" in line.options:
                names = {name for cluster, name in found if cluster == line.cluster}
                return sorted(each for each in names if self._is_vacant((line.cluster, each)))
            case "backup restore":
                return [line.options["--volume"]]
        return []

    def _is_vacant(self, key):
        volume = self.live.get(key)
        return volume is None or volume.is_unfinished or volume.seen.data == BLANK

    def _has_changed(self, key, found):
        if key in self.live and key in found:
            return bool(self._difference(self.live[key], found[key]))
        return key in self.live or key in found

    def _check_named(self, key, seen, cause, may_reconfigure):
        volume = self.live.get(key)
        if volume is None or seen is None:
            if volume is not None or seen is not None:
                self._fail("bytes", f"after {cause}, {key} {'exists' if seen else 'is missing'}")
            return
        if volume.snapshots is None:  # it may be from any time
            volume.sources = volume.former_sources if seen.is_standby else ()
        allowed = volume.allowed | self._all_backed_up(volume.sources)
        snapshots = {name: each.data for name, each in (volume.snapshots or {}).items()}
        what = f"after {cause}, {volume}"
        if seen.data not in allowed:
            wanted = " or ".join(sorted(map(_describe, volume.allowed))) or "no known data"
            self._fail("bytes", f"{what} has {_describe(seen.data)} in place of {wanted}")
        elif volume.snapshots is not None and seen.snapshots != snapshots:
            self._fail("bytes", f"{what} has the snapshots {seen.snapshots}, not {snapshots}")
        elif seen.data is not LOST and seen.is_standby != bool(volume.sources):
            self._fail("standby", f"{what} is {'a' if seen.is_standby else 'no'} standby")
        elif volume.seen and seen.entry_id != volume.seen.entry_id:
            self._fail("bytes", f"{what} is another volume")
        elif volume.seen and seen.settings != volume.seen.settings and not may_reconfigure:
            self._fail("bystander", f"{what} has the settings {seen.settings}")
        self._adopt(volume, seen)

    def _adopt(self, volume, seen):
        volume.seen = seen
        volume.allowed = {seen.data}
        volume.history.add(seen.data)
        volume.ids |= seen.ids
        volume.names.add(volume.name)
        volume.former_sources = tuple(dict.fromkeys(volume.former_sources + volume.sources))
        if volume.snapshots is None:
            volume.snapshots = {name: Snapshot(data) for name, data in seen.snapshots.items()}

    def _volume(self, line, name):
        """Return the volume that a command needs, or after a failed check any other."""
        if (line.cluster, name) not in self.live:
            self._fail("bytes", f"`{line.text}` succeeds without a volume {name}")
        return self.live.get((line.cluster, name)) or Volume(line.cluster, name, set())

    def _make(self, new):
        """Add a volume. If its name is taken, the command must have been a repetition."""
        old = self.live.setdefault((new.cluster, new.name), new)
        if old.origin is not new.origin:
            old.allowed = new.allowed

    def _create(self, line, name, *_words):
        self.live.setdefault((line.cluster, name), Volume(line.cluster, name, {BLANK}))

    def _clone(self, line, source, name, *_words):
        original, _, snapshot_name = source.partition("@")
        volume = self._volume(line, original)
        snapshot = volume.snapshots.get(snapshot_name, Snapshot(LOST))
        if not snapshot_name:
            snapshot = Snapshot(volume.seen and volume.seen.data)
        self._make(Volume(line.cluster, name, {snapshot.data}, origin=snapshot))

    def _set(self, line, name, *_words):
        self._volume(line, name).is_unfinished = False

    def _move(self, line, name):
        self._volume(line, name)

    _backup_update = _move

    def _snapshot_create(self, line, name, snapshot):
        volume = self._volume(line, name)
        volume.snapshots[snapshot] = Snapshot(volume.seen.data)

    def _snapshot_delete(self, line, name, snapshot):
        self._volume(line, name).snapshots.pop(snapshot, None)

    def _rename(self, line, name, new_name):
        holder = self.live.get((line.cluster, new_name))
        volume = self.live.pop((line.cluster, name), None)
        if volume is None and holder is not None and name in holder.names:
            return  # a repetition
        if volume is None or holder not in (None, volume):
            self._fail("bytes", f"`{line.text}` succeeds, and cannot have renamed {name}")
            return
        volume.name = new_name
        self.live[line.cluster, new_name] = volume

    def _delete(self, line, name):
        if (volume := self.live.pop((line.cluster, name), None)) is not None:
            self.deleted.append(volume)

    def _undelete(self, line, name):
        meant = self._meant_by_undelete(line, name)
        new = Volume(line.cluster, line.options.get("--as", name), set(), ancestors=tuple(meant))
        for each in meant:
            new.origin = each
            new.allowed |= each.history if "--lose-data" in line.options else each.allowed
            new.snapshots = None if "--lose-data" in line.options else dict(each.snapshots)
            new.sources = each.sources
            new.former_sources += each.former_sources
        old = self.live.get((line.cluster, new.name))
        if old is None or old.origin not in meant:
            self._make(new)

    def _meant_by_undelete(self, line, name):
        """Return the volume with that id, or the one that was deleted last under that name.

        Without either, it is a former replica of any volume that has had the name.
        """
        volumes = [each for each in self.volumes() if each.cluster == line.cluster]
        if wanted := line.options.get("--id"):
            return [each for each in volumes if int(wanted, 16) in each.ids]
        deleted = [each for each in self.deleted if each in volumes and each.name == name]
        return deleted[-1:] or [each for each in volumes if name in each.names]

    # Backups.

    def volumes(self):
        """Return the deleted and the live ones."""
        return [*self.deleted, *self.live.values()]

    def backups_of(self, volume):
        """Return a volume's backups, or while it has none, those of its ancestors."""
        own = [each for each in self._backups if each.volume_id in volume.ids]
        return own or [each for older in volume.ancestors for each in self.backups_of(older)]

    def _all_backed_up(self, volumes):
        return {each.data for volume in volumes for each in self.backups_of(volume)}

    def _meant_by_backup(self, text, volumes):
        """Return by volume the data of the backup `text`, which may be their latest."""
        if named := [each for each in self._backups if each.id == text]:
            (backup,) = named
            return {each: backup.data for each in self.volumes() if backup.volume_id in each.ids}
        found = {each: self.backups_of(each) for each in volumes}
        return {volume: backups[-1].data for volume, backups in found.items() if backups}

    def _named(self, name):
        """Return the volumes of all clusters that have this name, or had it at their deletion."""
        return [each for each in self.volumes() if each.name == name]

    def _backup_restore(self, line, _store, text):
        volume = self._volume(line, line.options["--volume"])
        name = text.partition("@")[0] if "@" in text else volume.name
        is_own = "--if-lost" in line.options and name == volume.name
        volumes = self._named(name)
        if is_own:  # another site may have restored its backup, and continued
            volumes = volume.sources or [each for each in volumes if each.stems_from(volume)]
        volume.allowed = set(self._meant_by_backup(text, volumes).values())
        volume.is_unfinished = False

    def _restore_all(self, line, keys, found, is_success):
        for key in keys:
            volume = self.live.setdefault(key, Volume(*key, set() if is_success else {BLANK}))
            if volume.seen is not None and volume.seen.data != BLANK:
                continue  # only its settings were left to do
            for text in ("latest", *line.arguments[1:]):
                for source, data in self._meant_by_backup(text, self._named(key[1])).items():
                    volume.allowed.add(data)
                    if data == found[key].data and not source.stems_from(volume):
                        volume.ancestors = (source,)
                        volume.is_unfinished = True

    def _backup_follow(self, line, _store, source, name):
        volume = self._volume(line, name)
        meant = self._meant_by_backup("latest", self._named(source))
        volume.allowed = set(meant.values())
        volume.sources = tuple(meant)
        volume.is_unfinished = False

    def _backup_activate(self, line, name):
        volume = self._volume(line, name)
        volume.allowed |= self._all_backed_up(volume.sources)
        volume.ancestors = tuple(each for each in volume.sources if not each.stems_from(volume))
        volume.sources = ()


def _describe(data):
    return "no data" if data is LOST else f"the writes {sorted(each.number for each in data)}"
