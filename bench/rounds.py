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

#: Rounds that come first and do not count. In them, our write intents adapt to the load.
WARM_UP_ROUNDS = 1


def order(keys: Iterable[str], rounds: int) -> list[str]:
    """Return the contender of each sample, those of the warm-up included."""
    listed = list(keys)
    return [
        key for _ in range(WARM_UP_ROUNDS + rounds) for key in random.sample(listed, len(listed))
    ]


def counted(keys: list[str], samples: list[fio.Measured]) -> dict[str, list[fio.Measured]]:
    """Return each contender's samples by round, without the warm-up. `keys` is their `order`."""
    found: dict[str, list[fio.Measured]] = {key: [] for key in keys}
    for key, sample in zip(keys, samples, strict=True):
        found[key].append(sample)
    return {key: its[WARM_UP_ROUNDS:] for key, its in found.items()}


def take(
    load: fio.Workload, uris: Mapping[str, str], size_bytes: int, rounds: int, sample_s: float
) -> dict[str, list[fio.Measured]]:
    """Return `counted` samples of NBD URIs or block devices. Raises ContenderBroke.

    One fio takes them all, because its start takes longer than a sample.
    """
    keys = order(uris, rounds)
    command = fio.arguments_for_each(replace(load, ramp_ms=0), [], size_bytes, sample_s)
    for key in keys:
        command += ["--name=load", "--stonewall", *fio.target_options(uris[key])]
        if not load.pattern.startswith("rand"):
            # From the volume's start, each short stream would meet the caches of the one before.
            offset = random.randrange(0, size_bytes // 2, load.block_bytes)
            command += [f"--offset={offset}", f"--size={size_bytes - offset}"]
    printed = fio.run(command, len(keys) * (sample_s + 1) + fio.DEADLINE_EXTRA_S)
    try:
        return counted(keys, fio.parse_each(printed))
    except ValueError as error:
        raise ContenderBroke(str(error)) from error
