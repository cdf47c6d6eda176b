"""What the catalogue tells the backup stores about deleted and undeleted volumes."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Fate:
    """A volume that was deleted, or was made by an undelete, or both.

    The ids are those of the volumes' backups: `volume_id`, as 16 hexadecimal digits.
    """

    name: str
    volume_id: str
    is_deleted: bool = False
    #: The deleted volume that an undelete has brought back as this one, or "".
    origin_id: str = ""
    origin_name: str = ""
