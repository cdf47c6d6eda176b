"""The settings and hosts that keep every request out of the lane, beside a default pair."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from bench import rounds
from bench.conditions.sampling import Row, Run, watch_lane
from bench.contenders.ours import VOLUME, WRITEBACK
from bench.fio import MIB
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from bench.states.settings import NO_IO_URING, SIZE_DIVISOR

DEFAULT = "default"
WITHOUT_RING = "no-io-uring"
FORWARDED = "forwarded"
#: What each of the other contenders is called in the table.
TITLES = {
    "off": "`lane = false`",
    "writeback": f"`{WRITEBACK}`",
    WITHOUT_RING: "Without io_uring",
    "any": '`export = "any"`, on the primary',
    FORWARDED: '`export = "any"`, on the secondary',
}
#: Six contenders take turns, so a sample of small requests has only this part of the usual length.
SAMPLE_SHARE = 0.4


def measure(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure all settings in the same rounds, after the warm-up of the published table."""
    run = replace(run, size_bytes=run.size_bytes // SIZE_DIVISOR)
    pairs = {
        DEFAULT: run.pair(),
        "off": run.pair("lane = false"),
        "writeback": run.pair(WRITEBACK),
        WITHOUT_RING: run.pair(launcher=NO_IO_URING),
        "any": run.pair('export = "any"'),
        FORWARDED: run.pair('export = "any"'),
    }
    figures = []
    with run.filled(pairs) as up:
        for node in up[WITHOUT_RING].nodes:
            if node.volume(VOLUME)["disk_io"]["engine"] == "io_uring":
                raise ContenderBroke(f"{node.name} uses io_uring in spite of the filter")
        uris = {key: served.uri for key, served in up.items()}
        uris[FORWARDED] = up[FORWARDED].nodes[1].uri(VOLUME)
        for row in rows:
            lanes = {key: watch_lane(up[key]) for key in TITLES}
            is_stream = row.load.block_bytes >= MIB
            sample_s = run.sample_s if is_stream else SAMPLE_SHARE * run.sample_s
            taken = rounds.take(row.load, uris, run.size_bytes, run.rounds, sample_s)
            for key, title in TITLES.items():
                name = f"{title} ÷ the default"
                figures.append(row.figure(name, taken, key, DEFAULT, lanes[key].in_words()))
    return figures
