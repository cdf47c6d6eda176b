"""What backups cost: their time beside restic's, their memory, and a client's commits.

Both programs back up the secondary's image into a directory on the same disk. Each ratio is taken
within a round, and the rounds alternate which program goes first.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from bench import accounting, fio
from bench.fio import MIB
from bench.operations import many_chunks
from bench.operations.figure import Figure
from bench.processes import ContenderBroke, missing_command
from bench.scale import pairs
from repl.api.commands import SnapshotCreate
from repl.messages.units import format_size
from tests.e2e.snapshots import steps
from tests.support.daemon import ROOT, Node, VolumeSpec, wait_for
from tests.support.own_filesystem import OwnFilesystem
from tests.support.pair import Pair

GIB, TIB = 1 << 30, 1 << 40
SPEED_MIN, INCREMENT_SPEED_MIN = 1, 5
CHANGED_SHARE, TRAFFIC_MAX = 0.01, 2
UNCHANGED_S_MAX = 5
MEMORY_MIB_MAX = 256
COMMITS_MIN = 0.7
BLOCK_BYTES = 4096
#: So much is written before the commits are counted, so that a snapshot has saved it.
SAVED_BYTES = MIB
COMMITS = fio.Workload("randwrite", BLOCK_BYTES, 1, flush_every=1, ramp_ms=0)
#: Runs a module, and then shows its peak memory. `ru_maxrss` would include that of the parent.
_SHOWING_PEAK = """
import atexit, pathlib, runpy, sys
atexit.register(lambda: sys.stderr.write(pathlib.Path("/proc/self/status").read_text()))
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""


@dataclass(frozen=True)
class Scale:
    """How much is measured."""

    volume_bytes: int = 4 * GIB
    huge_bytes: int = TIB
    rounds: int = 3
    client_s: int = 2


@dataclass(frozen=True)
class Ran:
    """A command that has succeeded."""

    seconds: float
    printed: str
    #: 0 unless it ran under `_SHOWING_PEAK`.
    peak_mib: float

    @property
    def reply(self) -> Any:
        return json.loads(self.printed)


def measure(directory: Path, scale: Scale = Scale()) -> list[Figure]:
    """Return all figures. Raises ContenderBroke if a restored image differs."""
    if reason := missing_command("restic"):
        raise click.UsageError(f"{reason}. To install it:  deploy/setup/setup.sh bench")
    if os.geteuid() != 0:
        raise click.UsageError("the figures of backups need root, to mount a filesystem")
    data = _Data()
    with _serving(directory, scale.volume_bytes) as pair:
        _write(pair, ((at, data.run()) for at in range(0, scale.volume_bytes, MIB)))
        figures = _beside_restic(directory, pair, data, scale) + _commits(directory, pair, scale)
    return figures + _huge(directory, scale) + _full(directory, scale)


class _Data:
    """Runs of 1 MiB that are all different. Half are random bytes, and half rows of a table."""

    def __init__(self) -> None:
        self.chance = chance = random.Random(1)
        words = [chance.randbytes(chance.randint(1, 5)).hex() for _ in range(500)]
        self._rows = "".join(
            f"{number}\t{chance.randrange(10**6)}\t2026-01-{chance.randint(1, 28):02}\t"
            f"{' '.join(chance.choices(words, k=8))}\tactive{' ' * 30}\n"
            for number in range(150_000)
        ).encode()

    def run(self) -> bytes:
        if self.chance.random() < 0.5:
            return os.urandom(MIB)
        starts = (self.chance.randrange(len(self._rows) - 8192) for _ in range(MIB // 8192))
        return b"".join(self._rows[at : at + 8192] for at in starts)


@contextlib.contextmanager
def _serving(directory: Path, size_bytes: int, *options: str) -> Iterator[Pair]:
    volumes = [VolumeSpec("r0", size_bytes, options)]
    with pairs.two_nodes(directory, volumes) as pair:
        pairs.start_serving(pair, volumes)
        yield pair


def _write(pair: Pair, writes: Iterable[tuple[int, bytes]]) -> None:
    with steps.connected(pair.alpha) as handle:
        for offset, data in writes:
            handle.pwrite(data, offset)
        handle.flush()


def _run(*command: object, cwd: Path = ROOT) -> Ran:
    begun_s, words = time.monotonic(), list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, cwd=cwd, check=False)
    if done.returncode:
        raise ContenderBroke(f"{words} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    peak_bytes = accounting.parse_kib(done.stderr, "VmHWM")
    return Ran(time.monotonic() - begun_s, done.stdout, peak_bytes / MIB)


def _evict(*places: Path) -> None:
    """Take these files, and all in these folders, out of the page cache."""
    os.sync()
    for path in (each for place in places for each in (place, *place.rglob("*"))):
        if path.is_file():
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _emptied(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    return folder


class _Ours:
    """A new store, and `replctl backup` on one node."""

    def __init__(self, directory: Path, node: Node) -> None:
        self.folder, self._node, self._newest = _emptied(directory / "ours"), node, ""
        self._where = (self.folder / "store", "--key-file", self.folder / "key")
        self._run("init")

    def command(self, verb: str, *more: object) -> list[str]:
        replctl = ("repl.cli.main", "--socket", self._node.control, "--json", "backup", verb)
        volume = ["r0"] if verb == "create" else []
        words = (sys.executable, "-c", _SHOWING_PEAK, *replctl, *volume, *self._where, *more)
        return list(map(str, words))

    def _run(self, verb: str, *more: object) -> Ran:
        return _run(*self.command(verb, *more), cwd=ROOT)

    def back_up(self) -> Ran:
        ran = self._run("create")
        self._newest = ran.reply["id"]
        return ran

    def restore(self, image: Path) -> Ran:
        return self._run("restore", self._newest, image)


class _Restic:
    """A new repository, and restic with its defaults on one node's backing."""

    def __init__(self, directory: Path, node: Node) -> None:
        self.folder, self._backing = _emptied(directory / "restic"), node.backing()
        (self.folder / "password").write_text("benchmark")
        self._run("init")

    def _run(self, *words: object) -> Ran:
        options = {"repo": "store", "password-file": "password", "cache-dir": "cache"}
        where = (f"--{option}={self.folder / name}" for option, name in options.items())
        return _run("restic", "--quiet", *where, *words, cwd=self._backing.parent)

    def back_up(self) -> Ran:
        return self._run("backup", self._backing.name)

    def restore(self, image: Path) -> Ran:
        ran = self._run("restore", "latest", "--target", self.folder)
        (self.folder / self._backing.name).rename(image)
        # Ours syncs the image itself.
        return replace(ran, seconds=ran.seconds + _run("sync", image).seconds)


def _beside_restic(directory: Path, pair: Pair, data: _Data, scale: Scale) -> list[Figure]:
    ours: dict[str, list[Ran]] = defaultdict(list)
    theirs: dict[str, list[Ran]] = defaultdict(list)
    image, runs = directory / "restored", max(round(scale.volume_bytes * CHANGED_SHARE / MIB), 1)
    for number in range(scale.rounds):
        turns: list[tuple[_Ours | _Restic, dict[str, list[Ran]]]]
        turns = [(_Ours(directory, pair.beta), ours), (_Restic(directory, pair.beta), theirs)]
        for step in ("First backup", "Increment", "Restore"):
            if step == "Increment":
                # A run begins at any block, so it touches two chunks.
                starts = range(0, scale.volume_bytes - MIB, BLOCK_BYTES)
                _write(pair, ((at, data.run()) for at in data.chance.sample(starts, runs)))
            for program, results in turns[:: -1 if number % 2 else 1]:
                _evict(pair.beta.backing(), program.folder)
                ran = program.restore(image) if step == "Restore" else program.back_up()
                results[step].append(ran)
                if step == "Restore":
                    _run("cmp", image, pair.alpha.backing())
                    image.unlink()
    shutil.rmtree(directory / "restic")
    figures = []
    for step, samples in ours.items():
        speeds = [its.seconds / own.seconds for own, its in zip(samples, theirs[step], strict=True)]
        least = INCREMENT_SPEED_MIN if step == "Increment" else SPEED_MIN
        figures += [
            Figure(f"{step}: speed ÷ restic's", speeds, at_least=least),
            Figure(f"{step}: time", [each.seconds for each in samples], "s"),
            _memory(f"{step}: peak memory", samples),
        ]
    for what in ("read", "stored"):
        shares = [each.reply[f"{what}_bytes"] / (runs * MIB) for each in ours["Increment"]]
        figures.append(Figure(f"Increment: bytes {what} ÷ changed", shares, at_most=TRAFFIC_MAX))
    stored = [each.reply["stored_bytes"] / scale.volume_bytes for each in ours["First backup"]]
    return [*figures, Figure("First backup: bytes stored ÷ the image", stored)]


def _memory(title: str, results: list[Ran]) -> Figure:
    return Figure(title, [each.peak_mib for each in results], "MiB", at_most=MEMORY_MIB_MAX)


def _commits(directory: Path, pair: Pair, scale: Scale) -> list[Figure]:
    """Return a client's rates during a first backup, and beside a snapshot that nothing reads."""
    spans = {"to saved blocks": SAVED_BYTES, "all over the volume": scale.volume_bytes}

    def rates(meanwhile: contextlib.AbstractContextManager[None]) -> list[float]:
        uri = pair.alpha.uri()
        commands = [fio.arguments(COMMITS, uri, span, scale.client_s) for span in spans.values()]
        wait_for(lambda: not list(pair.folder.rglob("*.delta")), what="no snapshot is left")
        os.sync()
        with meanwhile:
            _write(pair, [(0, os.urandom(SAVED_BYTES))])
            return [fio.parse(fio.run(command)).iops for command in commands]

    during, beside = defaultdict(list), defaultdict(list)
    for _ in range(scale.rounds):
        backup = rates(_backing_up(_Ours(directory, pair.beta)))
        alone = rates(contextlib.nullcontext())
        snapshot = rates(_snapshot(pair))
        for at, where in enumerate(spans):
            during[where].append(backup[at] / alone[at])
            beside[where].append(snapshot[at] / alone[at])
    return [
        Figure(f"Commits {where}: {words} ÷ without", shares[where], at_least=least)
        for where in spans
        for words, shares, least in (
            ("during a backup", during, COMMITS_MIN),
            ("beside a snapshot alone", beside, None),
        )
    ]


@contextlib.contextmanager
def _snapshot(pair: Pair) -> Iterator[None]:
    steps.run(pair.alpha, SnapshotCreate(name="unread", for_backup=True))
    yield
    steps.delete(pair.alpha, "unread")


@contextlib.contextmanager
def _backing_up(ours: _Ours) -> Iterator[None]:
    """Let a first backup store chunks throughout the block, and interrupt it afterwards."""
    quiet = subprocess.DEVNULL
    with subprocess.Popen(ours.command("create"), stdout=quiet, stderr=quiet, cwd=ROOT) as process:
        try:
            wait_for((ours.folder / "store/chunks").exists, what="the backup stores chunks")
            yield
            _require_running(process)
        finally:
            process.terminate()


def _require_running(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is not None:
        raise ContenderBroke(f"the backup ended with {process.returncode} before the client did")


def _huge(directory: Path, scale: Scale) -> list[Figure]:
    """Return the figures of a sparse volume that has a block of data in each GiB."""
    size, starts = format_size(scale.huge_bytes), range(0, scale.huge_bytes, GIB)
    # Snapshots beside a sparse backing would need up to 32 GiB free.
    with (
        OwnFilesystem.make(directory / "snapshots", GIB) as own,
        _serving(directory, scale.huge_bytes, f'snapshot_dir = "{own.mount}"') as pair,
    ):
        _write(pair, ((at, os.urandom(BLOCK_BYTES)) for at in starts))
        ours = _Ours(directory, pair.beta)
        first, *later = (ours.back_up() for _ in range(1 + scale.rounds))
        worker_mib = pairs.worker_mib(pair.beta)
    if any(each.reply["read_bytes"] for each in later):
        raise ContenderBroke("an increment of an unchanged volume has read data")
    seconds = [each.seconds for each in later]
    return [
        Figure(f"Increment of an unchanged {size}: time", seconds, "s", at_most=UNCHANGED_S_MAX),
        _memory(f"First backup of a sparse {size}: peak memory", [first]),
        Figure("The worker's memory after it", [worker_mib], "MiB"),
    ]


def _full(directory: Path, scale: Scale) -> list[Figure]:
    """Return the memory of each command for the names of a huge volume that is full of data."""
    module = (sys.executable, "-c", _SHOWING_PEAK, many_chunks.__name__)
    return [
        _memory(
            f"The names of a full {format_size(scale.huge_bytes)}: peak memory of {step}",
            [_run(*module, step, directory, scale.huge_bytes // MIB)],
        )
        for step in many_chunks.STEPS
    ]
