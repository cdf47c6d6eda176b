"""Recorded answers of the nodes that have a volume, in place of the calls to them."""

import asyncio
import time

from repl.api.status import read_volume
from repl.messages.errors import Refused
from tests.cli import recorded
from tests.node.http import healthy

MIB = 1 << 20
TAKEN_S = 1_790_000_000
VOLUME_ID = "00000000000000a1"


def usage(backing_bytes, snapshots_bytes=0):
    return {
        "total_bytes": backing_bytes + snapshots_bytes + MIB,
        "backing_bytes": backing_bytes,
        "snapshots_bytes": snapshots_bytes,
        "undo_bytes": 0,
        "metadata_bytes": MIB,
        "is_device": False,
    }


def snapshot(number, **changed):
    return {
        "name": f"hourly-{number}",
        "id": f"{number:016x}",
        "kind": "hourly",
        "made_at_s": TAKEN_S + 3600 * number,
        "size_bytes": recorded.GIB,
        "nodes": ["beta", "gamma"],
        "damaged": False,
        "used_bytes": 7 * number * MIB,
        "freed_bytes": number * MIB,
        **changed,
    }


def backup(number, **changed):
    return {
        "id": f"20260921-14{number:02}20-0123456789ab",
        "made_at_s": TAKEN_S + 60 * number,
        "node": "gamma",
        "size_bytes": recorded.GIB,
        "stored_bytes": number * MIB,
        "volume_id": VOLUME_ID,
        "is_damaged": False,
        **changed,
    }


def store(name, *backups):
    return {"name": name, "backups": list(backups), "has_more": False, "unreadable": 0}


def setting(key, text, default, **changed):
    fields = {"key": key, "text": text, "default": default, "is_set": text != default}
    return fields | {"pending_on": [], **changed}


class RecordedReplicas:
    """Implements `Replicas` for alpha. Every volume is on beta and gamma, and beta serves it."""

    node = "alpha"

    def __init__(self):
        self.nodes = ["beta", "gamma"]
        self.down = set()
        #: The verbs whose queries get no answer while they are in this set.
        self.hanging = set()
        #: Each query so far, as its node and its verb.
        self.asked = []
        self.changed = {
            "volume_id": VOLUME_ID,
            "snapshots": healthy.snapshots() | {"count": 12, "newest_s": TAKEN_S + 12 * 3600},
            "backup": healthy.backup() | {"running": None},
            "usage": usage(700 * MIB, 90 * MIB),
        }
        self.results = {
            "snapshots": {"snapshots": [snapshot(number) for number in range(1, 13)]},
            "backup-list": {"stores": [store("offsite", backup(3), backup(2)), store("nas")]},
            "settings": {
                "file": "",
                "settings": [
                    setting("clients", "64", "64"),
                    setting("cache", "writeback", "direct", pending_on=["gamma"]),
                    setting("start", '["command:/bin/a", "mount:/srv/data"]', "none"),
                ],
            },
        }

    def can_ask(self, _node):
        return True

    def nodes_of(self, _name):
        return self.nodes

    async def status(self, node, name):
        await self._reach(node, "status")
        counted = healthy.volume(round(time.monotonic() * 1000))
        counters = {key: counted[key] for key in ("nbd", "latency")}
        counters["latency"]["clock_s"] = time.monotonic()
        peer = recorded.peer(name="gamma" if node == "beta" else "beta")
        return read_volume(recorded.volume(name, peers=[peer], **counters, **self.changed))

    async def run(self, node, command, _name):
        await self._reach(node, command.verb)
        return self.results[command.verb]

    async def _reach(self, node, verb):
        self.asked.append((node, verb))
        while verb in self.hanging:
            await asyncio.sleep(0.01)
        if node in self.down:
            raise Refused(f"Cannot reach {node}.", "no route", "check it", code="NODE_UNREACHABLE")
