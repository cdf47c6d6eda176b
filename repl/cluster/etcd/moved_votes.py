"""What remains of `replctl cluster vote`: a mark in etcd, and what each node knows of its voters.

`[failover] endpoints` keeps the first voters, because two nodes compare it to tell that they use
the same etcd. A node follows etcd's list of members only if the mark exists. In an etcd that an
operator runs, the members may advertise addresses that the nodes must not use.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from pathlib import Path
from typing import Final

from repl.config.constants import VOTER_CLIENT_PORT
from repl.config.failover import VOTERS_MAX, VOTERS_MIN, FailoverSettings
from repl.system.files import replace_file

#: It holds etcd's cluster token, and is written before the first change of the members.
MARK_KEY: Final = "/repl-voters/moved"
_FILE_NAME: Final = "voters.json"
#: A file of its own, because `cluster join` replaces the other one while the daemon runs.
_CLUSTER_ID_FILE_NAME: Final = "etcd-cluster.json"
_ENDPOINT: Final = re.compile(r"https://([0-9.]{7,15}|\[[0-9a-f:.]{2,45}\]):[0-9]{1,5}")


def are_usable(endpoints: Collection[object]) -> bool:
    """Return whether a node may use these client URLs as its voters."""
    are_plain = all(isinstance(each, str) and _ENDPOINT.fullmatch(each) for each in endpoints)
    return are_plain and VOTERS_MIN <= len(set(endpoints)) == len(endpoints) <= VOTERS_MAX


def can_move(settings: FailoverSettings) -> bool:
    """Return whether the configured voters may be those of `replctl cluster`."""
    has_their_port = all(each.address.port == VOTER_CLIENT_PORT for each in settings.endpoints)
    urls = [str(each) for each in settings.endpoints]
    return has_their_port and settings.user is None and are_usable(urls)


def _read_json(path: Path) -> object:
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError):
        return None


def load(state_dir: str | Path, settings: FailoverSettings) -> list[str]:
    """Return the stored voters, or else those of the configuration. Blocks."""
    match _read_json(Path(state_dir, _FILE_NAME)):
        case {"arbiter_id": settings.arbiter_id, "endpoints": list(found)} if are_usable(found):
            return found
    return [str(each) for each in settings.endpoints]


def store(state_dir: str | Path, settings: FailoverSettings, endpoints: Collection[str]) -> None:
    """Keep the voters for the node's next start. Blocks, and raises OSError."""
    fields = {"arbiter_id": settings.arbiter_id, "endpoints": sorted(endpoints)}
    replace_file(Path(state_dir, _FILE_NAME), json.dumps(fields).encode() + b"\n", 0o644)


def load_cluster_id(state_dir: str | Path, settings: FailoverSettings) -> str:
    """Return the id of the etcd cluster that the node last used, or "". Blocks."""
    match _read_json(Path(state_dir, _CLUSTER_ID_FILE_NAME)):
        case {"arbiter_id": settings.arbiter_id, "cluster_id": str(cluster_id)}:
            return cluster_id
    return ""


def store_cluster_id(state_dir: str | Path, settings: FailoverSettings, cluster_id: str) -> None:
    """Keep that id for the node's next start. Blocks, and raises OSError."""
    fields = {"arbiter_id": settings.arbiter_id, "cluster_id": cluster_id}
    replace_file(Path(state_dir, _CLUSTER_ID_FILE_NAME), json.dumps(fields).encode() + b"\n", 0o644)
