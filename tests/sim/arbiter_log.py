"""The numbers that the simulated arbiter shows of its log. They behave like those of etcd."""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace

#: The index and the term of a new cluster of three voters, and of one made from a snapshot.
FIRST_INDEX, FIRST_TERM = 8, 2


class Restore(enum.Enum):
    """How a backup is put back."""

    #: `etcdctl snapshot restore`: the revision stays, and the log starts again.
    SNAPSHOT = "snapshot"
    #: The same with another cluster token.
    NEW_TOKEN = "new-token"
    #: Copies of the voters' directories: the log goes on from the backup.
    FILES = "files"


@dataclass(frozen=True, slots=True)
class Log:
    """The end of the log."""

    cluster_id: int = 1
    term: int = FIRST_TERM
    index: int = FIRST_INDEX
    revision: int = 1

    def after_writes(self, count: int) -> Log:
        return replace(self, index=self.index + count, revision=self.revision + count)

    def after_idle_entries(self, count: int) -> Log:
        """Entries that change no key: a swap that fails, a compaction, a change of members."""
        return replace(self, index=self.index + count)

    def after_election(self) -> Log:
        return replace(self, term=self.term + 1, index=self.index + 1)

    def after_restart(self) -> Log:
        """A majority of the voters starts again. Each of them publishes its attributes."""
        return self.after_election().after_idle_entries(2)

    def restored(self, how: Restore, new_cluster_id: int) -> Log:
        """Return the log of a cluster that starts from a backup of this one."""
        if how is Restore.FILES:
            return self.after_restart()
        cluster_id = new_cluster_id if how is Restore.NEW_TOKEN else self.cluster_id
        return Log(cluster_id, revision=self.revision)
