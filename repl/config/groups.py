"""The lookup of a group of users. It may wait for a directory service."""

from __future__ import annotations

import grp

_GROUP_ID_MAX = 2**32 - 2


def group_id(group: str) -> int:
    """Return the id of a group's name or number. Raises ValueError with a message for the user."""
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        if group.isdecimal() and int(group) <= _GROUP_ID_MAX:
            return int(group)
        raise ValueError(f"this machine has no group {group}") from None
