"""The values of fitness: a node's ailments, its report to the peer, and a probe of its disks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from repl.core.model.failover import Blocker
from repl.core.wire import Fields

DISK_STUCK: Final = "DISK_STUCK"
DISK_FULL: Final = "DISK_FULL"
DISK_ERRORS: Final = "DISK_ERRORS"
DISK_SLOW: Final = "DISK_SLOW"
SUPERVISOR_SILENT: Final = "SUPERVISOR_SILENT"
#: A node with one of these can neither serve nor store anything.
DISK_UNFIT: Final = frozenset({DISK_STUCK, DISK_FULL, DISK_ERRORS})

AILMENTS_MAX: Final = 8


class Ailment(Blocker):
    """A reason why a node cannot serve the volume well. It blocks a failover too."""


@dataclass(frozen=True, slots=True)
class FitnessReport:
    """What a node tells its peer about itself."""

    ailments: tuple[Ailment, ...] = ()
    #: The longest recent wait for its disks, rounded down.
    wait_s: float = 0.0
    #: For how long its disks have kept stalling; None if they have not stalled lately.
    slow_s: float | None = None
    #: Whether its disk has enough free space to take over from a full one. None if it is unknown.
    has_free_space: bool | None = None
    #: Whether its disk keeps corrupting data, which is no ailment. None if it does not tell.
    corrupts_data: bool | None = None

    def has(self, code: str) -> bool:
        """Return whether one of the ailments has this code."""
        return any(ailment.code == code for ailment in self.ailments)

    def to_json(self) -> dict[str, Any]:
        """Return the fields for a STATUS frame."""
        ailments = [ailment.to_frame() for ailment in self.ailments]
        body = {"ailments": ailments, "disk_wait_ms": round(self.wait_s * 1000)}
        if self.has_free_space is not None:
            body["has_free_space"] = self.has_free_space
        if self.corrupts_data is not None:
            body["corrupts_data"] = self.corrupts_data
        return body if self.slow_s is None else body | {"disk_slow_ms": round(self.slow_s * 1000)}

    @classmethod
    def from_fields(cls, fields: Fields) -> FitnessReport:
        """Invert `to_json`. Raises `PeerError`."""
        ailments = tuple(map(Ailment.from_frame, fields.objects("ailments", AILMENTS_MAX)))
        slow_s = fields.number("disk_slow_ms") / 1000 if fields.has("disk_slow_ms") else None
        has_free_space = fields.flag("has_free_space") if fields.has("has_free_space") else None
        corrupts_data = fields.flag("corrupts_data") if fields.has("corrupts_data") else None
        wait_s = fields.number("disk_wait_ms") / 1000
        return cls(ailments, wait_s, slow_s, has_free_space, corrupts_data)


class Probe(NamedTuple):
    """An order to try the backing and the metadata file, which changes neither.

    The caller reports its end with `Fitness.probe_done`. At most one runs at a time.
    """

    #: Sync the backing too. False while the volume's own syncs show that they work.
    syncs: bool


@dataclass(slots=True)
class Withdrawal:
    """A primary has stepped down without its disk, and offers its peer a promotion grant."""

    generation_id: int
    since_s: float
    #: If the peer is to promote itself at once: who has ordered that. Else "".
    by: str
    #: The peer, once it has shown that it is primary.
    successor: str = ""
