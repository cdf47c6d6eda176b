"""Many short samples of one load. A round takes one of each contender, in shuffled turns.

A machine's speed changes within a second, and a turn depends on the one before it. So only the
samples of one round are compared, each is the sum of several turns, and no contender has a fixed
place. Each contender has a fio of its own, which is stopped between its turns.
"""

from __future__ import annotations

import bisect
import contextlib
import os
import random
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from bench import fio
from bench.processes import ContenderBroke

#: The length of a turn. Large requests need a longer one, for those in flight at its end are lost.
TURN_S, LARGE_TURN_S = 0.05, 0.2
#: The shortest and the longest wait for the disk to finish what a turn has left.
GAP_S, GAP_S_MAX = 0.004, 0.2
#: All clients first run together for this many times a sample's length. That sets write intents.
WARM_UP_SAMPLES = 8
#: fio never reaches this runtime, unless the benchmark is killed.
RUNTIME_S = 3600

#: When a turn began and ended, in milliseconds of the wall clock.
Turn = tuple[float, float]


def order(keys: Iterable[str], rounds: int) -> list[str]:
    """Return the contender of each turn."""
    listed = list(keys)
    return [key for _ in range(rounds) for key in random.sample(listed, len(listed))]


def by_contender(keys: list[str], samples: list[fio.Measured]) -> dict[str, list[fio.Measured]]:
    """Return each contender's samples by round. `keys` is their `order`."""
    found: dict[str, list[fio.Measured]] = {key: [] for key in keys}
    for key, sample in zip(keys, samples, strict=True):
        found[key].append(sample)
    return found


def take(
    load: fio.Workload,
    uris: Mapping[str, str],
    size_bytes: int,
    rounds: int,
    sample_s: float,
    on_warm: Callable[[], object] = lambda: None,
    *,
    warm_up_s: float = 0.0,
    turn_s: float = 0.0,
    around_turn: Callable[[str], contextlib.AbstractContextManager[object]] | None = None,
) -> dict[str, list[fio.Measured]]:
    """Return the samples of NBD URIs or block devices, by round. Raises ContenderBroke.

    `on_warm` is called between the warm-up and the first turn. `warm_up_s` and `turn_s` replace the
    usual times. Each turn runs inside the context that `around_turn` returns for its contender. The
    client already runs, uncounted, while that context is entered.
    """
    turn_s = turn_s or (TURN_S if load.block_bytes < fio.MIB else LARGE_TURN_S)
    per_sample = max(1, round(sample_s / turn_s))
    with contextlib.ExitStack() as stack:
        clients = {key: _Client(stack, load, uri, size_bytes) for key, uri in uris.items()}
        for client in clients.values():
            client.await_start()
        time.sleep(warm_up_s or WARM_UP_SAMPLES * sample_s)
        for client in clients.values():
            client.stop()
        on_warm()
        for key in order(uris, rounds * per_sample):
            _await_disks()
            if "write" in load.pattern:
                # A flush empties the disk's whole cache, so a turn would pay for the earlier ones.
                os.sync()
            with contextlib.ExitStack() as turn:
                if around_turn is not None:
                    clients[key].resume()
                    turn.enter_context(around_turn(key))
                clients[key].run_turn(sample_s / per_sample)
        return {key: client.finish(per_sample) for key, client in clients.items()}


def ratios(ours: list[fio.Measured], theirs: list[fio.Measured]) -> list[float]:
    """Return the ratio of two contenders' rates in each round."""
    return [one.iops / other.iops for one, other in zip(ours, theirs, strict=True)]


def latencies_by_turn(log: Iterable[str], turns: list[Turn]) -> list[list[float]]:
    """Return the microseconds of the requests in fio's log that began and ended in each turn."""
    # The log has whole milliseconds.
    begins_ms = [begin_ms - 2 for begin_ms, _end_ms in turns]
    found: list[list[float]] = [[] for _ in turns]
    for line in log:
        ended_ms, latency_ns = map(int, line.split(",", 2)[:2])
        index = bisect.bisect(begins_ms, ended_ms - latency_ns / 1e6) - 1
        if index >= 0 and ended_ms <= turns[index][1]:
            found[index].append(latency_ns / fio.NS_PER_US)
    return found


class _Client:
    """One contender's fio, which logs each request. It ends with `stack` at the latest."""

    def __init__(
        self, stack: contextlib.ExitStack, load: fio.Workload, uri: str, size_bytes: int
    ) -> None:
        self._block_bytes = load.block_bytes
        self._turns: list[Turn] = []
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-fio-")))
        command = fio.arguments(replace(load, ramp_ms=0), uri, size_bytes, RUNTIME_S)
        command += ["--disk_util=0", "--eta=never", "--disable_clat=1", "--disable_slat=1"]
        # Each time that the log must grow, fio lets its queue run empty.
        command += [f"--write_lat_log={self._folder}/each", "--log_entries=1000000"]
        command += ["--log_unix_epoch=1", "--clocksource=clock_gettime"]
        self._fio = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        stack.enter_context(self._fio)
        stack.callback(self._fio.kill)
        stack.callback(self._abandon)
        self._cpu_before_s = 0.0

    def await_start(self) -> None:
        """Wait for the job's thread, which is fio's third."""
        deadline_s = time.monotonic() + fio.DEADLINE_EXTRA_S
        while self._fio.poll() is None and len(os.listdir(f"/proc/{self._fio.pid}/task")) < 3:
            if time.monotonic() > deadline_s:
                raise ContenderBroke("fio did not begin")
            time.sleep(TURN_S)

    def stop(self) -> None:
        """End the warm-up."""
        self._cpu_before_s = self._cpu_s()
        self._fio.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Let fio run ahead of its turn."""
        self._fio.send_signal(signal.SIGCONT)

    def run_turn(self, turn_s: float) -> None:
        begin_ms = time.time() * 1000
        self._fio.send_signal(signal.SIGCONT)
        time.sleep(turn_s)
        self._fio.send_signal(signal.SIGSTOP)
        self._turns.append((begin_ms, time.time() * 1000))

    def finish(self, per_sample: int) -> list[fio.Measured]:
        """End fio, and return a sample for each `per_sample` turns."""
        lengths_s = [(end_ms - begin_ms) / 1000 for begin_ms, end_ms in self._turns]
        cpu_share = (self._cpu_s() - self._cpu_before_s) / sum(lengths_s)
        try:
            fio.parse(self._end().decode())
        except (ValueError, subprocess.TimeoutExpired) as error:
            raise ContenderBroke(str(error)) from error
        with (self._folder / "each_lat.1.log").open() as log:
            by_turn = latencies_by_turn(log, self._turns)
        if not any(by_turn):
            raise ContenderBroke("no request ended within a turn")
        samples = []
        for first in range(0, len(by_turn), per_sample):
            runtime_s = sum(lengths_s[first : first + per_sample])
            times_us = sorted(us for turn in by_turn[first : first + per_sample] for us in turn)
            times_us = times_us or [runtime_s * 1e6]  # a stall counts as one request
            count, iops = len(times_us), len(times_us) / runtime_s
            p50, p99, p999 = (times_us[int(count * part)] for part in (0.5, 0.99, 0.999))
            rates = (count, runtime_s, iops, iops * self._block_bytes)
            samples.append(fio.Measured(*rates, p50, p99, p999, times_us[-1], cpu_share))
        return samples

    def _end(self) -> bytes:
        """Let fio finish its requests, and return its output. Raises subprocess.TimeoutExpired."""
        self._fio.send_signal(signal.SIGINT)
        self._fio.send_signal(signal.SIGCONT)
        return self._fio.communicate(timeout=fio.DEADLINE_EXTRA_S)[0]

    def _abandon(self) -> None:
        """End a fio that still runs. A kill amid a request would also end the limit's server."""
        if self._fio.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._end()

    def _cpu_s(self) -> float:
        if self._fio.poll() is not None:
            said = self._fio.communicate()[0][:600].decode(errors="replace").strip()
            raise ContenderBroke(f"fio ended early, with {self._fio.returncode}: {said}")
        fields = Path(f"/proc/{self._fio.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _await_disks() -> None:
    """Wait until no disk has a request in flight, so that no turn pays for another one's sync."""
    for _ in range(round(GAP_S_MAX / GAP_S)):
        time.sleep(GAP_S)
        disks = Path("/proc/diskstats").read_text().splitlines()
        if all(disk.split()[11] == "0" for disk in disks):
            return
