"""Which restored volume gets an owner's label that the backups of several volumes carry.

A label can pass from one volume to another, and the first one's last backup then still has it. A
guest that gets its former disk boots without complaint, so an uncertain label goes to no volume.
"""

from __future__ import annotations

from repl.backup.history.census import Census
from repl.backup.store.manifest import Manifest


def rivals(census: Census, name: str, backup: Manifest) -> dict[str, Manifest]:
    """Return, by name, the other volumes that may have had the backup's label last.

    The times of two backups come from clocks that may differ, and a deleted volume may have taken
    the label from a running one. So a volume loses its claim only if it is deleted and older.
    """
    is_running = any(each.volume_id == backup.volume_id for each in census.running.get(name, ()))
    claims = [(other, each) for other, heads in census.running.items() for each in heads]
    claims = [(other, each) for other, each in claims if other != name]
    for each in census.deleted:
        is_outdated = is_running and each.made_at_s <= backup.made_at_s
        # A namesake stays in the store, and the operator has chosen this backup in its place.
        if each.volume != name and not is_outdated:
            claims.append((each.volume, each))
    return {
        other: each
        for other, each in claims
        if each.owner == backup.owner and each.volume_id != backup.volume_id
    }
