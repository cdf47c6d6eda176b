"""The list of the subjects, and their tables joined."""

from __future__ import annotations

from typing import Any, Final

from repl.messages.wording import (
    Code,
    backups,
    catalogue,
    cluster,
    daemon,
    devices,
    failover,
    fitness,
    forwarding,
    grow,
    holder,
    images,
    link,
    monitoring,
    moves,
    networks,
    peers,
    reload,
    resync,
    roles,
    shortage,
    snapshots,
    splitbrain,
    status,
    storage,
    strangers,
    three,
    undo,
    verify,
)

SUBJECTS: Final = (
    backups,
    catalogue,
    cluster,
    daemon,
    devices,
    failover,
    fitness,
    forwarding,
    grow,
    holder,
    images,
    link,
    monitoring,
    moves,
    networks,
    peers,
    reload,
    resync,
    roles,
    shortage,
    snapshots,
    splitbrain,
    status,
    storage,
    strangers,
    three,
    undo,
    verify,
)


def joined(table_name: str) -> dict[str, Any]:
    """Return the union of all subjects' tables of this name. No key may be in two of them."""
    found: dict[str, Any] = {}
    for subject in SUBJECTS:
        table = getattr(subject, table_name, {})
        assert not table.keys() & found.keys(), f"given twice: {table.keys() & found.keys()}"
        found |= table
    return found


CODES: Final[dict[str, Code]] = joined("CODES")
