"""A volume with three replicas on real daemons: its roles, and a comparison of its backings.

    with running_nodes() as nodes:                 # or `ClusterLab.make()`, with `lab.nodes`
        roles = create_three(nodes, "db")
        roles.primary.kill()
        wait_serving(nodes, "db")
        roles.primary.start()
        judge_three(nodes, "db", ledger)

`nodes` is any collection of a cluster's nodes. Those whose daemon does not run are not asked.
"""

from __future__ import annotations

import contextlib
import filecmp
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from repl.api.status import is_in_charge
from tests.support.daemon import Json, Node, wait_for
from tests.support.lab_cluster import InstalledNode
from tests.support.ledger import Ledger
from tests.support.ledger_client import judge_over_nbd
from tests.support.listing import DEADLINE_S, ctl, listed, wait_all_up
from tests.support.nodes import Nodes


class Roles(NamedTuple):
    """The nodes of a volume's three replicas."""

    primary: Any
    secondary: Any
    follower: Any


@contextlib.contextmanager
def running_nodes(count: int = 3, **options: Any) -> Iterator[Nodes]:
    """Yield a running cluster on loopback, without volumes. `options` are those of `Nodes.make`."""
    with Nodes.make(count, **({"lease_s": 1.0} | options)) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes


def create_three(nodes: Iterable[Node], name: str, *words: str, size: str = "4MiB") -> Roles:
    """Create a volume with three replicas, and wait as `wait_three` does.

    `words` are further arguments of `replctl create`, such as "--nodes=alpha,beta,gamma".
    """
    ctl(_running(nodes)[0], "create", name, size, "replicas=3", *words)
    return wait_three(nodes, name)


def wait_serving(nodes: Iterable[Node], name: str) -> Any:
    """Wait until one of the nodes is the volume's primary and serves it. Return that node."""
    return wait_for(lambda: _serving(nodes, name), DEADLINE_S, f"a node serves {name}")


def wait_three(nodes: Iterable[Node], name: str) -> Roles:
    """Wait until all three replicas are in sync, and a failover would work. Return their roles."""
    by_name = {node.name: node for node in nodes}

    def roles() -> Roles:
        replicas = _replicas(_serving(nodes, name).volume(name))
        assert len(replicas["in_sync"]) == 3 and replicas["follower"], replicas
        found = Roles(*(by_name[each] for each in (*replicas["members"], replicas["follower"])))
        for node in found:
            seen = _replicas(node.volume(name))
            assert seen["members"] == replicas["members"], (node.name, seen)
            assert node.name in seen["in_sync"], (node.name, seen)
        for node in (found.primary, found.secondary):
            failover = node.volume(name).get("failover")
            assert failover and not failover["blockers"], (node.name, failover)
        return found

    return wait_for(roles, DEADLINE_S, f"three replicas of {name} are in sync")


def backings_of(nodes: Iterable[Node], name: str) -> dict[str, Path]:
    """Return the files of the replicas that the catalogue lists, by their nodes' names."""
    paths = listed(_running(nodes)[0], name)["backings"]
    return {node.name: _outside(node, paths[node.name]) for node in nodes if node.name in paths}


def assert_backings_equal(nodes: Iterable[Node], name: str, count: int = 3) -> None:
    """Compare the volume's `count` backings byte for byte. No client may be writing."""
    backings = backings_of(nodes, name)
    assert len(backings) == count, backings
    first, *others = backings.values()
    filecmp.clear_cache()
    for other in others:
        assert filecmp.cmp(first, other, shallow=False), f"{first} and {other} differ"


def judge_three(nodes: Iterable[Node], name: str, ledger: Ledger | None = None) -> Roles:
    """Wait as `wait_three` does, compare the three backings, and look for bugs in the logs.

    With a ledger, the export and each backing must also have every acknowledged write.
    """
    roles = wait_three(nodes, name)
    if ledger is not None:
        judge_over_nbd(ledger, roles.primary.uri(name))
        for path in backings_of(nodes, name).values():
            ledger.judge_file(path)
    assert_backings_equal(nodes, name)
    for node in nodes:
        assert "Traceback" not in node.log_text(), node.log_text()
    return roles


def _running(nodes: Iterable[Node]) -> list[Node]:
    return [node for node in nodes if node.process is not None]


def _serving(nodes: Iterable[Node], name: str) -> Node:
    for node in _running(nodes):
        for volume in node.status()["volumes"]:
            if volume["name"] == name and is_in_charge(volume):
                return node
    raise AssertionError(f"no node serves {name}")


def _replicas(volume: Json) -> Json:
    assert volume.get("replicas"), volume
    return dict(volume["replicas"])


def _outside(node: Node, path: str) -> Path:
    """Return a path that a node has reported as the test sees it."""
    return node.folder / path.lstrip("/") if isinstance(node, InstalledNode) else Path(path)
