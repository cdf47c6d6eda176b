"""A store that fails, lies, caches and loses objects, and remembers what it should have."""

from repl.backup.store.backend import full
from repl.messages.errors import ReplError
from tests.backup.scene import Memory

#: What may go wrong during one command. The first group never misleads it.
HONEST = ("outage", "error", "late error", "kill", "full", "cut listing")
LIES = ("stray 404", "short listing", "cache")


class Killed(BaseException):
    pass


def failure():
    return ReplError("The store cannot be used.", "a fault", "try again", code="STORE_FAILED")


class Imperfect(Memory):
    def __init__(self, on_delete):
        super().__init__()
        self._on_delete = on_delete
        #: The former bytes of each harmed object, and when it was harmed.
        self.harmed, self.harmed_at_s = {}, {}
        self.unreadable, self._deleted = set(), set()
        self.expect()

    def expect(self, fault="", countdown=0, meanwhile=None):
        """Have the fault, or another command, meet a later request."""
        self.fault, self._countdown, self._meanwhile = fault, countdown, meanwhile
        self._room = 0

    def harm(self, key, how, now_s):
        self.harmed.setdefault(key, self.objects[key])
        self.harmed_at_s.setdefault(key, now_s)
        if how == "lost":
            del self.objects[key]
        elif how == "rotten":
            self.objects[key] = b"rotten"
        else:
            self.unreadable.add(key)

    def as_it_is(self):
        return Memory({k: v for k, v in self.objects.items() if k not in self.unreadable})

    def unharmed(self):
        return Memory(self.objects | self.harmed)

    def _strikes(self, *faults):
        """Count a request. Return whether one of these faults meets it."""
        self._countdown -= 1
        if self._countdown >= 0:
            return False
        if other := self._meanwhile:
            fault, self.fault, self._meanwhile = self.fault, "", None
            other()
            self.fault = fault
        if self.fault == "kill":
            raise Killed
        if self.fault in ("outage", "error"):
            self.fault = self.fault.removeprefix("error")
            raise failure()
        if (fault := self.fault) in faults and fault not in ("full", "cache"):
            self.fault = ""
        return fault in faults

    def get(self, key):
        if self._strikes("stray 404"):
            return None
        if key in self.unreadable:
            raise failure()
        return super().get(key)

    def has(self, key):
        if self._strikes("stray 404"):
            return False
        return super().has(key) or (self.fault == "cache" and key in self._deleted)

    def put(self, key, data):
        is_full = self.fault == "full"
        if (is_struck := self._strikes("late error", "full")) and is_full:
            if self._room < 3:
                raise full(self.location, "no room")
            self._room -= 1
        super().put(key, data)
        self._forget(key)
        self._deleted.discard(key)
        if is_struck and not is_full:
            raise failure()

    def delete(self, key):
        is_struck = self._strikes("late error")
        if key in self.objects:
            self._on_delete(key)
            self._deleted.add(key)
            self._room += key.startswith("chunks/")
        super().delete(key)
        self._forget(key)
        if is_struck:
            raise failure()

    def _forget(self, key):
        self.harmed.pop(key, None)
        self.harmed_at_s.pop(key, None)
        self.unreadable.discard(key)

    def keys(self, folder):
        fault, is_struck = self.fault, self._strikes("short listing", "cut listing")
        found = sorted(super().keys(folder))
        if fault == "cache":
            found += sorted(key for key in self._deleted if key.startswith(folder))[-2:]
        yield from found[: len(found) // 2] if is_struck else found
        if is_struck and fault == "cut listing":
            raise failure()
