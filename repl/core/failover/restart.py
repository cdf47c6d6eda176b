"""The restart rule: when an arming outlives a restart of the daemon.

A node that was down cannot know what its peer did meanwhile. The record shows every claim. It may
lack a promotion that an operator forced, and a restore may have erased a claim. The first takes
longer than `AWAY_MAX_S` (see `forcing`), and the second shows in the register's log.
"""

from __future__ import annotations

import zlib
from typing import Final

from repl.core.model.failover import Arming, LogPosition
from repl.core.model.record import VolumeRecord

#: The longest time from a node's last sign of life to its next start. Both nodes rely on it, so a
#: release may lower it, and never raise it.
AWAY_MAX_S: Final = 10.0
#: How often an armed node leaves a sign of life.
ALIVE_INTERVAL_S: Final = 1.0


def fingerprint(record: VolumeRecord) -> int:
    """Return a number that tells a stored record from an older image of it."""
    contacts = [(known.tokens, known.contact_lost_s) for known in record.peers if known.tokens]
    generation_id = record.generation.id if record.lineage else 0
    return zlib.crc32(repr((generation_id, record.clean, contacts)).encode())


def why_lapsed(kept: Arming, stored: VolumeRecord, now_s: float) -> str:
    """Return why a node that starts now may not take up `kept` again, or "" if it may."""
    assert kept.alive_s is not None
    away_s = now_s - kept.alive_s
    if not 0 <= away_s <= AWAY_MAX_S:
        return f"it was down for {away_s:.0f} s, which is more than {AWAY_MAX_S:g} s"
    if kept.fingerprint != fingerprint(stored):
        return "its metadata is not the one that it stored last"
    return ""


def has_run_through(seen: LogPosition | None, now: LogPosition) -> bool:
    """Whether the register was neither stopped nor restored between two positions of one log.

    Either of those ends the leader's term, and restarts a voter. The new leader and each restarted
    voter add an entry that changes no key. The election after the death of the peer adds only one.
    """
    if seen is None:
        return False
    revisions = now.revision_before - seen.revision_after
    idle_entries_max = now.raft_index - seen.raft_index - revisions
    return 0 < now.term == seen.term or idle_entries_max <= 1
