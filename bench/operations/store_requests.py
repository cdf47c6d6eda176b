"""How many requests the schedule of an idle volume makes, beside 10 and 100 volumes in its store.

The shipped schedule runs on a store in memory that counts. As in S3, a listing takes one request
for each 1,000 keys. Counts do not vary, so each figure has one sample.
"""

from __future__ import annotations

from pathlib import Path

from bench.operations.figure import Figure
from repl.backup.history.proof import DAY_S
from tests.backup.scene import Memory, Scheduled, new_store, watched

VOLUMES = (10, 100)
BACKUPS = 24
KEYS_PER_REQUEST = 1000
HOUR_S = 3600


def _count(volumes: int, backups: int) -> tuple[int, int]:
    """Return the requests of an ordinary turn, and of the day's first turn in the store."""
    memory, requests = Memory(), list[int]()

    def count(method: str, key: str) -> None:
        listed = sum(1 for _ in memory.keys(key)) if method == "keys" else 0
        requests.append(1 + listed // KEYS_PER_REQUEST)

    store = watched(new_store(memory), count)
    scheduled = [Scheduled(store, chr(300 + number), f"v{number}") for number in range(volumes)]
    for each in scheduled:
        for _ in range(backups):
            each.now_s += 1
            each.back_up(0, lambda: None)
    counts, idle = [], scheduled[0]
    for after_s in (DAY_S, HOUR_S):
        requests.clear()
        idle.turn(after_s, keep={"last": backups})
        counts.append(sum(requests))
    return counts[1], counts[0]


def measure(_directory: Path, backups: int = BACKUPS) -> list[Figure]:
    (few, few_daily), (many, many_daily) = (_count(volumes, backups) for volumes in VOLUMES)
    return [
        Figure("Requests for an idle volume's backup, among 10 volumes", [few]),
        Figure("The same among 100 volumes ÷ among 10", [many / few], at_most=1),
        Figure("Requests with the daily survey and collection, 10 volumes", [few_daily]),
        Figure("The same for 100 volumes", [many_daily]),
    ]
