"""The warnings of commands that meet lost or damaged blocks."""

from __future__ import annotations

import contextlib

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.backup.restoring.lost import dependent_peers, has_lost_data, lacks_intact_replica
from repl.cli.output import write_words
from repl.messages.errors import ReplError
from repl.messages.sanitize import one_line


def warn_of_undo(client: Client, volume: str) -> bool:
    """Warn if the snapshot for an undo may lack lost or damaged blocks. Return whether it may."""
    if has_lost_data(client, volume):
        write_words(
            f"Warning: {volume} has lost data, so no rollback can undo this. "
            "Its other present data can still be copied from a snapshot."
        )
        return True
    if lacks_intact_replica(client, volume):
        write_words(
            f"Warning: {volume} has damaged blocks, so you may be unable to undo this. "
            f"Heal them first, with all replicas in sync:  replctl verify {volume} --heal"
        )
        return True
    return False


def way_back(volume: str, undo: str, has_lost: bool) -> str:
    """Return how to get the data back that a rollback or a restore has replaced."""
    if has_lost:
        return f"To copy from the former data:  replctl snapshot mount {volume}@{undo} DIR"
    return f"To undo that:  replctl snapshot rollback {volume} {undo}"


def warn_of_former_replicas(client: Client, volume: str) -> None:
    """Name the replicas that a move or a rebuild has left behind. They may have the lost data."""
    with contextlib.suppress(ReplError):  # there is no catalogue, or it cannot be read
        cluster = client.run(ClusterList())
        # A deleted volume may have had the same name.
        ids = {each["id"] for each in cluster["volumes"] if each["name"] == volume}
        for copy in cluster.get("deleted", ()):
            if copy["id"] in ids and copy["cause"] == "retired" and copy.get("copy_id"):
                write_words(
                    f"Warning: the former replica on {one_line(copy['node'])} may have the lost "
                    "data. To look, make a new volume of it. Only that volume loses the writes "
                    "since the replica left:  "
                    f"replctl undelete {copy['name']} --id {copy['copy_id']} --as NAME --lose-data"
                )


def warn_of_only_copy(client: Client, volume: str) -> None:
    """Warn if a peer has damage that only this replica can heal."""
    with contextlib.suppress(ReplError):
        for node in dependent_peers(client, volume):
            write_words(
                f"Warning: this replica has the only good copy of blocks that are damaged on "
                f"{one_line(node)}. Before you discard it:  replctl verify {volume} --heal"
            )
