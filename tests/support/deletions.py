"""What many deletions under release 0.3 have left in a real etcd."""

import asyncio
import secrets
from dataclasses import replace

from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.entries import Deletion, PlacedReplica, VolumeEntry
from repl.cluster.etcd.catalogue import WRITES_MAX
from repl.cluster.etcd.client import EtcdClient

ENTRIES = "/repl/cluster/entries/"


def _using(voters, work):
    async def run():
        client = EtcdClient(voters.endpoints, None, 30)
        try:
            await client.read("any")
            return await work(client)
        finally:
            await client.close()

    return asyncio.run(run())


def keys_in(voters, prefix="/repl/"):
    return _using(voters, lambda client: client.read_prefix(prefix))[0].keys()


def add_deletions(voters, count, at_s=0):
    """Write the tombstones and the failover records of volumes that were deleted at this time."""
    values = []
    for number in range(count):
        name, ids = f"old{number}", [secrets.randbits(63) for _ in range(4)]
        replicas = tuple(
            PlacedReplica(node, each, f"/srv/repl/{name}.{each & 0xFFFFFFFF:08x}.img")
            for node, each in zip(("alpha", "beta"), ids, strict=False)
        )
        entry = VolumeEntry(ids[2], name, 1 << 30, replicas, {}, ids[3], is_deleted=True, counter=3)
        entry = replace(entry, deletion=Deletion(at_s))
        values += [(ENTRIES + entry.key, encoding.encode(entry)), (f"/repl/{ids[3]:016x}", "{}")]
    publish(voters, dict(values))


def publish(voters, texts):
    """Write these keys, and make every node read all entries again."""
    values = [*texts.items(), ("/repl/cluster/live/stamp", f"{secrets.token_hex(4)}:1:0")]

    async def write(client):
        for first in range(0, len(values), WRITES_MAX):
            await client.put(dict(values[first : first + WRITES_MAX]))

    _using(voters, write)


def count_deletions(voters):
    """Return the number of volumes' entries in etcd, or of failover records if that is higher."""
    keys = keys_in(voters)
    entries = sum(key.startswith("cluster/entries/volumes/") for key in keys)
    return max(entries, sum("/" not in key for key in keys))
