"""What the catalogue tells the backup stores about deleted, undeleted and renamed volumes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class FormerName:
    """A name that a volume had before a rename."""

    name: str
    #: The wall-clock time at which it last gave the name up, but later than any earlier rename.
    until_s: int


@dataclass(frozen=True, slots=True)
class Fate:
    """A volume that was deleted, made by an undelete or renamed, or several of these.

    The ids are those of the volumes' backups: `volume_id`, as 16 hexadecimal digits.
    """

    name: str
    volume_id: str
    is_deleted: bool = False
    #: The deleted volume that an undelete has brought back as this one, or "".
    origin_id: str = ""
    origin_name: str = ""
    #: The first is the name with which it was made.
    former_names: tuple[FormerName, ...] = ()

    @property
    def renamed_s(self) -> int:
        """When it was last renamed, or 0."""
        return max((each.until_s for each in self.former_names), default=0)
