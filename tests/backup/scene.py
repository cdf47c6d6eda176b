"""Small images and stores, and backends whose every step a test can see."""

import itertools
import random
from dataclasses import replace
from pathlib import Path

import pytest

from repl.backup.restoring.restore import BackupImage
from repl.backup.store import names
from repl.backup.store.manifest import Manifest, new_id
from repl.backup.store.store import CHUNKS, Store
from repl.backup.taking.create import create
from repl.backup.taking.create_set import create_set
from repl.backup.taking.schedule import Rules, take_turn
from repl.config.retention import Uptime
from repl.messages.errors import ReplError

CHUNK_BYTES = 4096
KEY = bytes(range(32))
_times_s = itertools.count(1_800_000_000)


def content(letters):
    """Return a chunk for each letter. "." is zeroes."""
    return b"".join(
        bytes(CHUNK_BYTES) if each == "." else random.Random(each).randbytes(CHUNK_BYTES)
        for each in letters
    )


class Image:
    """A `Source`. Its snapshot's name spells its content, from which it knows the changes."""

    def __init__(self, letters, *, hides=()):
        self.letters, self.bytes, self.hides = letters, content(letters), hides
        self.made_at_s, self.volume = next(_times_s), "r0"
        self.settings = {}
        self.every_s = 0
        self._manifest = None

    def redescribe(self, manifest):
        self._manifest = manifest

    def describe(self):
        if self._manifest is not None:
            return self._manifest
        made_at_s = self.made_at_s
        fields = new_id(made_at_s), self.volume, made_at_s, len(self.bytes), self.letters, "0"
        return Manifest(*fields, settings=self.settings, every_s=self.every_s)

    def read(self, offset, length):
        return self.bytes[offset : offset + length]

    def data(self):
        return [(at * CHUNK_BYTES, CHUNK_BYTES) for at, it in enumerate(self.letters) if it != "."]

    def changes_since(self, older):
        pairs = enumerate(zip(self.letters, older.snapshot_name, strict=False))
        changed = (at for at, (new, old) in pairs if new != old and at not in self.hides)
        return [(at * CHUNK_BYTES + 7, 1) for at in changed]


class Scheduled:
    """A schedule's `Volume`, with a clock of its own."""

    def __init__(self, store, letters, name="r0"):
        self.store, self.letters, self.name, self.hides = store, letters, name, ()
        self.now_s, self._standing = 1_800_000_000, None
        self.boot = "first"
        self.uptime_s = 0
        #: What its backups carry.
        self.settings = {}
        self._every_s = 0

    def turn(self, after_s=0, every_s=3600, keep=(), percent=4, **rules):
        """Take a turn, and return what it has told last."""
        self.now_s += after_s
        self.uptime_s += after_s
        given = Rules(every_s, dict(keep), percent, **rules)
        self._every_s = every_s
        try:
            take_turn(self.store, self, given, lambda: self.now_s, self.uptime)
        finally:
            self._every_s = 0
        return self._standing

    def uptime(self):
        return Uptime(self.boot, self.uptime_s, self.uptime_s)

    def line(self):
        return "", ""

    def back_up(self, percent, before):
        image = Image(self.letters, hides=self.hides)
        image.made_at_s, image.volume = self.now_s, self.name
        image.settings = self.settings
        image.every_s = self._every_s
        options = {"compared_percent": percent, "before_publishing": before}
        return create(self.store, image, **options).manifest

    def tell(self, standing):
        self._standing = standing


class Memory:
    """A `Backend` that is quick enough for thousands of schedules."""

    location = words = "memory"

    def __init__(self, objects=()):
        self.objects = dict(objects)

    def get(self, key):
        return self.objects.get(key)

    def has(self, key):
        return key in self.objects

    def put(self, key, data):
        self.objects[key] = data

    def create(self, key, data):
        return self.objects.setdefault(key, data) is data

    def delete(self, key):
        self.objects.pop(key, None)

    def keys(self, folder):
        return iter([key for key in self.objects if key.startswith(folder)])

    def sync(self):
        pass


class Watched:
    """A backend that calls `before(method, key)` ahead of each request."""

    def __init__(self, backend, before):
        self._backend, self._before, self.location = backend, before, backend.location
        self.words = backend.words

    def __getattr__(self, method):
        def call(*arguments):
            if method != "sync":
                self._before(method, arguments[0])
            return getattr(self._backend, method)(*arguments)

        return call


def new_store(backend, key=KEY):
    store = Store.init(backend, key, CHUNK_BYTES, page_names=2)
    store.threads = 1
    return store


def watched(store, before):
    """Return the store as another process has it."""
    other = Store(Watched(store.backend, before), store.backend.get("config"), KEY)
    other.threads = 1
    return other


def back_up(store, letters, **options):
    return create(store, Image(letters), **options).manifest


def publish_set(store, sources, before=lambda: None):
    """Back the sources up together, and return their manifests."""

    def write(source, hook):
        return create(store, source, before_publishing=hook)

    return [each.manifest for each in create_set(store, sources, write, before)]


def back_up_namesake(store, letters):
    """Back up another volume that is called r0 too."""
    image = Image(letters)
    identity = dict.fromkeys(("volume_id", "line", "root_line"), "namesake")
    image.redescribe(replace(image.describe(), **identity))
    return create(store, image).manifest


def back_up_together(store, *, mounts=(), settings=None, **letters):
    """Back up the volumes that the keywords name. The first has `settings`, or mounts `mounts`."""
    start = [{"service": f"mount:/srv/{name}", "volume": name} for name in mounts]
    images = []
    for name, its_letters in letters.items():
        image = Image(its_letters)
        image.settings = {} if images else settings or {"start": start}
        identity = dict.fromkeys(("volume", "volume_id", "line", "root_line"), name)
        image.redescribe(replace(image.describe(), **identity))
        images.append(image)
    return publish_set(store, images)


def read(store, manifest):
    return BackupImage(store, manifest).read(0, manifest.size_bytes)


def published(store):
    """Return the letters of each backup, oldest first. Fail unless each has its content."""
    backups = list(store.manifests(pytest.fail))[::-1]
    for each in backups:
        assert read(store, each) == content(each.snapshot_name)
    return [each.snapshot_name for each in backups]


def name_of(store, letter):
    return next(names.copies(store.keys.digest(content(letter))))


def file_of(store, name):
    return Path(store.location, names.key_of(CHUNKS, name))


def code_of(function, *arguments, **options):
    with pytest.raises(ReplError) as raised:
        function(*arguments, **options)
    return raised.value.code
