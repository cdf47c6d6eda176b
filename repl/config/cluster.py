"""The `[cluster]` table, with which a node takes part in the cluster's catalogue."""

# ruff: noqa: RUF009

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from repl.config import kinds
from repl.config.addresses import Address
from repl.config.schema import Kind, setting, shown

OVERCOMMIT_MAX: Final = 100


def replica_count(value: Any) -> int:
    """Return a volume's number of replicas. Raises ValueError."""
    if type(value) is not int or value not in (2, 3):
        raise ValueError(f"must be 2 or 3, not {shown(value)}")
    return value


def _ratio(value: Any) -> float:
    if type(value) not in (int, float) or not 1 <= value <= OVERCOMMIT_MAX:
        raise ValueError(f"must be a number from 1 to {OVERCOMMIT_MAX}, not {shown(value)}")
    return float(value)


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    disks: tuple[str, ...] = setting(
        kinds.PATHS,
        "The directories for the backings of new replicas, one on each "
        "[disk](../operations/disks.md). New replicas are placed only on disks that are "
        "registered, which `replctl disk mark` does.",
        name="backings",
        default=("/srv/repl",),
        default_text='`"/srv/repl"`',
    )
    overcommit: float = setting(
        Kind(f"a number from 1 to {OVERCOMMIT_MAX}", lambda value, _place: _ratio(value)),
        "The sizes of the replicas on each disk may add up to this multiple of its capacity. "
        "Above 1, [the disk can fill up](../operations/thin-provisioning.md), so `state_dir`, "
        "the snapshots and etcd's data must be on another filesystem.",
        default=1.0,
        default_text="1",
    )
    address: Address | None = setting(
        kinds.address(kinds.PEER_PORT),
        "The address at which the other nodes reach `[node] listen`.",
        default=None,
        default_text="`[node] listen`, unless that is a wildcard",
    )
    zone: str = setting(
        kinds.NAME,
        "The node's failure domain, such as its rack. Two replicas are never placed in one zone. "
        "Three are placed in three zones if possible, and otherwise in two.",
        default="",
        default_text="a zone of its own",
    )
    replicas: int = setting(
        Kind("2 or 3", lambda value, _place: replica_count(value)),
        "How many replicas a volume gets if it is created through this node without `replicas=`. "
        "A change does not affect the volumes that exist.",
        default=2,
    )
    commands: str = setting(
        kinds.PATH,
        "The directory with the programs that volume settings from `replctl set` may run on this "
        "node, as root.",
        default="",
        default_text="none",
    )
    replace_after_s: float = setting(
        kinds.seconds(1, 30 * 86400, or_off=True),
        "For the volumes whose primary is this node: how long another replica may be unusable "
        "before it is rebuilt elsewhere. If it keeps dropping out, its absences of the last day "
        "add up. 0 means never.",
        name="replace_after",
        default=1800.0,
        default_text='`"30m"`',
    )
    keep_deleted_s: float = setting(
        kinds.seconds(1, 365 * 86400, or_off=True),
        "How long this node keeps a deleted volume or a former replica in its "
        "[wastebasket](../operations/deleting.md#the-wastebasket). 0 keeps none.",
        name="keep_deleted",
        default=86400.0,
        default_text='`"1d"`',
    )

    @property
    def backings(self) -> str:
        """The first disk, for what knows only one."""
        return self.disks[0]
