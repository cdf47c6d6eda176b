"""What the cluster's catalogue says of one replica. It grants nothing, and may change any time."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Placement:
    """The defaults are those of a volume in the configuration files."""

    #: Whether blank replicas may create the first generation without an operator.
    may_create: bool = True
    #: The id that the lineage must have, or 0 for any.
    volume_id: int = 0

    def excludes(self, volume_id: int) -> bool:
        """Whether a replica with this volume id belongs to another volume. A fresh one has 0."""
        return bool(self.volume_id and volume_id) and volume_id != self.volume_id
