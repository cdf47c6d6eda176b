"""Many short samples of one load. A round takes one of each contender, in a shuffled order.

A machine's speed drifts within seconds, and a sample depends on the one before it. So only the
samples of one round are compared, and no contender has a fixed place in it.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from dataclasses import replace

from bench import fio
from bench.processes import ContenderBroke

#: How long fio idles between two jobs, in steps of 0.1 s.
GAP_S = 0.25


def order(keys: Iterable[str], rounds: int) -> list[str]:
    """Return the contender of each sample."""
    listed = list(keys)
    return [key for _ in range(rounds) for key in random.sample(listed, len(listed))]


def by_contender(keys: list[str], samples: list[fio.Measured]) -> dict[str, list[fio.Measured]]:
    """Return each contender's samples by round. `keys` is their `order`."""
    found: dict[str, list[fio.Measured]] = {key: [] for key in keys}
    for key, sample in zip(keys, samples, strict=True):
        found[key].append(sample)
    return found


def take(
    load: fio.Workload, uris: Mapping[str, str], size_bytes: int, rounds: int, sample_s: float
) -> dict[str, list[fio.Measured]]:
    """Return the samples of NBD URIs or block devices, by round. Raises ContenderBroke.

    One fio takes them all, because its start takes longer than a sample.
    """
    keys = order(uris, rounds)
    command = fio.arguments_for_each(replace(load, ramp_ms=0), [], size_bytes, sample_s)
    command += ["--disk_util=0", "--eta=never"]
    for key in keys:
        command += ["--name=load", "--stonewall", *fio.target_options(uris[key])]
        if not load.pattern.startswith("rand"):
            # From the volume's start, each short stream would meet the caches of the one before.
            offset = random.randrange(0, size_bytes // 2, load.block_bytes)
            command += [f"--offset={offset}", f"--size={size_bytes - offset}"]
    printed = fio.run(command, len(keys) * (sample_s + 1) + fio.DEADLINE_EXTRA_S)
    try:
        return by_contender(keys, fio.parse_each(printed))
    except ValueError as error:
        raise ContenderBroke(str(error)) from error
