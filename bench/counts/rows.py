"""The loads that are counted."""

from __future__ import annotations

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
