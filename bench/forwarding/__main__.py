"""`python -m bench.forwarding`: measure a client on the secondary against one on the primary.

Two daemons on loopback serve two volumes, one with each `export` setting. The routes take
turns, so that each ratio compares samples that are seconds apart.
"""

from __future__ import annotations

import statistics
import subprocess
import time
from pathlib import Path

import click

from bench import fio
from repl.api.client import Client
from repl.api.commands import Switch
from tests.support.daemon import MIB, ROOT, Node, VolumeSpec
from tests.support.pair import Pair

SIZE_BYTES = 128 * MIB
DEPTH = 32
SWITCH_RUN_S = 3


def sample(uri: str, pattern: str, seconds: int) -> float:
    """Return the requests a second of one run of fio."""
    workload = fio.Workload(pattern, 4096, DEPTH)
    return fio.parse(fio.run(fio.arguments(workload, uri, SIZE_BYTES, seconds))).iops


def report_rates(pair: Pair, pattern: str, rounds: int, seconds: int) -> None:
    """Print each route's median rate, and the median and range of its ratio to the direct one."""
    routes = {
        'direct, export = "primary"': pair.alpha.uri("plain"),
        'on the primary, export = "any"': pair.alpha.uri("any"),
        "forwarded": pair.beta.uri("any"),
    }
    taken = [[sample(uri, pattern, seconds) for uri in routes.values()] for _ in range(rounds)]
    for index, route in enumerate(routes):
        rate = statistics.median(each[index] for each in taken)
        ratios = [each[index] / each[0] for each in taken]
        spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        click.echo(f"{pattern:10} {route:32} {rate:9,.0f} /s  {spread}")


def stall_s(pair: Pair, to: Node) -> float:
    """Switch under a writer on each node, and return the longest time that a write took."""
    workload = fio.Workload("randwrite", 4096, DEPTH)
    uris = [node.uri("any") for node in pair.nodes]
    command = fio.arguments_for_each(workload, uris, SIZE_BYTES, SWITCH_RUN_S)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as load:
        time.sleep(1.5)
        Client(str(to.control)).run(Switch(to=to.name), "any")
        if load.poll() is not None:
            raise click.ClickException("fio ended before the switch did")
        return fio.parse(load.communicate(timeout=fio.DEADLINE_EXTRA_S)[0]).longest_us / 1e6


@click.command(help=__doc__)
@click.option("--rounds", default=5, help="Samples of each route and pattern.")
@click.option("--seconds", default=2, help="The length of a sample.")
@click.option("--switches", default=10, help="Planned switches under load.")
@click.option("--cache", type=click.Choice(["direct", "writeback"]), default="direct")
@click.option(
    "--tree",
    type=click.Path(exists=True, path_type=Path),
    help="Run the daemons from this folder instead of this checkout.",
)
def main(rounds: int, seconds: int, switches: int, cache: str, tree: Path | None) -> None:
    """Run the benchmark."""
    if reason := fio.missing():
        raise click.ClickException(reason)
    root = (tree or ROOT).resolve()
    volumes = tuple(
        VolumeSpec(name, SIZE_BYTES, (f'export = "{export}"', f'cache = "{cache}"'))
        for name, export in (("plain", "primary"), ("any", "any"))
    )
    with Pair.make(volumes) as pair:
        for node in pair.nodes:
            node.root = root
        pair.start_in_sync(pair.alpha, tuple(volume.name for volume in volumes))
        for volume in volumes:
            fio.run(fio.fill_arguments(pair.alpha.uri(volume.name), SIZE_BYTES))
        for pattern in ("randread", "randwrite") if rounds else ():
            report_rates(pair, pattern, rounds, seconds)
        stalls = [stall_s(pair, pair.nodes[1 - number % 2]) for number in range(switches)]
    if stalls:
        median_s = statistics.median(stalls)
        click.echo(
            f"stall in {switches} switches: median {median_s:.3f} s, most {max(stalls):.3f} s"
        )


if __name__ == "__main__":
    main()
