"""What a third replica costs: the rate of a volume with three replicas ÷ that of one with two.

Three nodes and three voters run on loopback. Both volumes have the same primary, and take each load
of the published table in the same shuffled rounds. The writes run again with TLS between the nodes.
"""

from __future__ import annotations

from pathlib import Path

from bench import cells, fio, rounds
from bench.copies import require_equal
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from bench.runner import DISK_DEADLINE_S
from tests.support.listing import wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.three_replicas import backings_of, create_three

WRITES_MIN = 0.55
READS_MIN = 0.95
#: The volumes' names.
TWO = "two"
THREE = "three"
#: The disk stalls in some turns of a stream of writes, so such a sample needs more of them.
STREAM_SAMPLE_FACTOR = 2.5


def measure(
    _directory: Path,
    size_bytes: int = cells.SIZES[cells.Stage.DISK],
    round_count: int = cells.QUICK.rounds,
    sample_s: float = cells.QUICK.runtime_s,
) -> list[Figure]:
    """Return the ratio of each load, round by round. Raises ContenderBroke."""
    figures = []
    for has_tls in (False, True):
        with Nodes.make(3, tls=has_tls, lease_s=3) as nodes:
            uris = start_filled(nodes, size_bytes)
            generations = generations_of(nodes)
            for title, load in cells.DISK_LOADS.values():
                is_write = "write" in load.pattern
                if has_tls and not is_write:
                    continue  # no read crosses a link
                factor = STREAM_SAMPLE_FACTOR if load is cells.WRITE_1M else 1
                taken = rounds.take(load, uris, size_bytes, round_count, factor * sample_s)
                ratios = rounds.ratios(taken[THREE], taken[TWO])
                name = f"Three replicas ÷ two: {title}{', with TLS' if has_tls else ''}"
                figures.append(Figure(name, ratios, at_least=WRITES_MIN if is_write else READS_MIN))
            require_mirrored(nodes, generations)
    return figures


def start_filled(nodes: Nodes, size_bytes: int) -> dict[str, str]:
    """Start the nodes, create and fill both volumes on alpha, and return their URIs."""
    alpha = nodes["alpha"]
    nodes.start()
    wait_all_up(nodes.all)
    alpha.ctl_ok("create", TWO, str(size_bytes), "--nodes=alpha,beta")
    create_three(nodes, THREE, "--nodes=alpha,beta,gamma", size=str(size_bytes))
    for volume in (TWO, THREE):
        if wait_healthy(alpha, volume)["primary"] != alpha.name:
            raise ContenderBroke(f"alpha is not the primary of {volume}")
        fio.run(fio.fill_arguments(alpha.uri(volume), size_bytes), DISK_DEADLINE_S)
    return {volume: alpha.uri(volume) for volume in (TWO, THREE)}


def generations_of(nodes: Nodes) -> list[str]:
    """Return each volume's generation, which changes whenever a replica leaves or joins."""
    return [nodes["alpha"].volume(volume)["generation"]["id"] for volume in (TWO, THREE)]


def require_mirrored(nodes: Nodes, generations: list[str]) -> None:
    """Raise ContenderBroke unless every replica got every write since `generations_of`."""
    if generations_of(nodes) != generations:
        raise ContenderBroke("a replica was left behind, so it did not get every write")
    for volume in (TWO, THREE):
        require_equal(backings_of(nodes, volume).values())
