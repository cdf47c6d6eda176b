"""The loads that are counted, and the ways that they take."""

from __future__ import annotations

import enum
from typing import NamedTuple

from nbdserver.protocol import NBD_CMD_FLUSH, NBD_CMD_READ, NBD_CMD_WRITE


class Row(NamedTuple):
    """Requests of 4 KiB. A write and its flush count as one."""

    commands: tuple[int, ...]
    depth: int


ROWS = {
    "write, depth 1": Row((NBD_CMD_WRITE,), 1),
    "write, depth 32": Row((NBD_CMD_WRITE,), 32),
    "read, depth 1": Row((NBD_CMD_READ,), 1),
    "read, depth 32": Row((NBD_CMD_READ,), 32),
    "write and flush": Row((NBD_CMD_WRITE, NBD_CMD_FLUSH), 1),
}


class Way(enum.Enum):
    """What is counted."""

    PYTHON = "the Python path of both nodes"
    PRIMARY_LANE = "the primary's lane"
    SECONDARY_LANE = "the secondary's lane"

    @property
    def rows(self) -> dict[str, Row]:
        """Its rows by their names. No read reaches the secondary."""
        if self is Way.SECONDARY_LANE:
            return {name: row for name, row in ROWS.items() if NBD_CMD_READ not in row.commands}
        return ROWS

    def title_of(self, row_name: str) -> str:
        """Return the name of a row's counts."""
        return f"{row_name}, on {self.value}"
