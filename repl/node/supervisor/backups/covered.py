"""The volumes that are backed up by the schedule of the volume which mounts them."""

from __future__ import annotations

from repl.cluster.catalogue.model import groups, keys
from repl.cluster.catalogue.model.entries import Catalogue
from repl.node.supervisor.snapshots.temporaries import CatalogueCopy


class CoveredVolumes:
    """Each schedule asks every second, so the catalogue is searched only when it has changed."""

    def __init__(self, copy: CatalogueCopy) -> None:
        self._copy = copy
        self._searched: Catalogue | None = None
        self._stores: dict[str, str] = {}

    def store_of(self, volume: str) -> str:
        """Return the name of the store that gets the volume's backups in that way, or ""."""
        if self._searched is not self._copy.catalogue:
            self._searched = self._copy.catalogue
            self._stores = {
                name: schedule.store
                for leader in self._searched.live
                for name in groups.mounts_of(leader)
                if (schedule := keys.parsed(leader).backup) is not None
            }
        return self._stores.get(volume, "")
