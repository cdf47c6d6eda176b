"""What the checks have found out about one volume's backups. The store keeps it.

A chunk's slice is its number in the image, modulo `SLICES`. The checks read the slices in turn.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store

SLICES: Final = 256
DAY_S: Final = 86400
#: A time that lies further ahead than this comes from a wrong clock, and proves nothing.
SKEW_S: Final = 300
#: So many damaged names are kept here too, in case the store loses their marks.
SUSPECTS_MAX: Final = 256
PROOFS: Final = "proofs"


@dataclass(frozen=True, slots=True)
class BackupProof:
    """The field names are the stored format. A time of 0 means never."""

    #: When the store was last found to have all that the backups need, but for `damaged`.
    checked_at_s: int = 0
    #: When the daily share was last read back, and when each slice was.
    shared_at_s: int = 0
    read_at_s: list[int] = field(default_factory=lambda: [0] * SLICES)
    #: The ids of the backups that cannot be restored whole, and some of their names in hex.
    damaged: list[str] = field(default_factory=list)
    suspects: list[str] = field(default_factory=list)
    #: The highest id among the backups that were checked.
    through: str = ""

    def slices_to_read(self, now_s: int, percent: float) -> list[int]:
        """Return the slices that were read longest ago: a share for each day that has begun."""
        days = now_s // DAY_S - self.shared_at_s // DAY_S if self.shared_at_s else 1
        count = math.ceil(SLICES * percent / 100) * max(days, 0)
        return sorted(range(SLICES), key=self.read_at_s.__getitem__)[:count]

    def after_reading(self, slices: Iterable[int], now_s: int) -> BackupProof:
        read = set(slices)
        times_s = [now_s if at in read else old_s for at, old_s in enumerate(self.read_at_s)]
        return dataclasses.replace(self, read_at_s=times_s, shared_at_s=now_s)

    def proven_at_s(self, newest: Manifest, now_s: int) -> int:
        """Return a time since which every chunk of the newest backup was stored or read back.

        It is 0 if there is none, if that backup may be damaged, or if no check has ended.
        """
        may_inherit_damage = bool(self.damaged) and newest.id > self.through
        if newest.id in self.damaged or may_inherit_damage or not self.checked_at_s:
            return 0
        return max(min(self.read_at_s), credible(newest.fresh_at_s, now_s))


def credible(time_s: object, now_s: int) -> int:
    """Return a stored time, or 0 if it cannot be true."""
    return time_s if type(time_s) is int and 0 <= time_s <= now_s + SKEW_S else 0


def slices_due(since_s: int, now_s: int, percent: float) -> tuple[int, int]:
    """Return how many slices a daily share comes to since a time, and when the last fell due."""
    since_s = credible(since_s, now_s) or now_s - DAY_S
    if not percent:
        return 0, since_s
    slice_s = DAY_S * 100 / (SLICES * percent)
    count = max(int((now_s - since_s) / slice_s), 0)
    return (count, since_s + int(count * slice_s)) if count < SLICES else (SLICES, now_s)


def _key(store: Store, volume: str) -> str:
    return f"{PROOFS}/{store.tag(volume)}"


def load(store: Store, volume: str, now_s: int) -> BackupProof:
    """Return the stored proof. One that is missing or damaged proves nothing."""
    found = store.note(_key(store, volume))
    with contextlib.suppress(KeyError, TypeError, ValueError):
        if len(times_s := [credible(each, now_s) for each in found["read_at_s"]]) == SLICES:
            return BackupProof(
                credible(found["checked_at_s"], now_s),
                credible(found["shared_at_s"], now_s),
                times_s,
                list(map(str, found["damaged"])),
                [bytes.fromhex(each).hex() for each in found["suspects"]],
                str(found["through"]),
            )
    return BackupProof()


def save(store: Store, volume: str, proof: BackupProof) -> None:
    store.write_note(_key(store, volume), dataclasses.asdict(proof))


def forget(store: Store, volume: str) -> None:
    """Withdraw the proof, because a backup inherits chunks that these checks have not covered."""
    store.delete([_key(store, volume)])
