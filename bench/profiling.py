"""`python -m bench.profiling ROW`: where the processor time of one operation goes, in our pair.

Each instrument has a run of the row's load to itself, so that none disturbs another one: processor
time of both workers and their wait for a processor (/proc), system calls (perf stat), syncs, kernel
and library functions (perf record), and with `--interpreted` Python functions (py-spy, which pauses
the worker for each sample, so that only its shares are used). What the row's target compares with
is looked at afterwards: the C program that moves the same bytes, or the same load after the resync.
"""

from __future__ import annotations

import collections
import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click

from bench import builds, fio, resync, runner, waits
from bench.cells import FULL, Row, Stage
from bench.contender import Contender, Place, Served
from bench.contenders.limit import Limit
from bench.contenders.ours import Repl
from bench.pages import cannot_hold, held, populate
from bench.processes import ContenderBroke, missing_command, unwind_on_signals
from tests.support.daemon import ROOT

SAMPLES_PER_S = 500
TOOL_DEADLINE_S = 60.0
#: System calls are counted one event each; these are what an engine like this one makes.
SYSTEM_CALLS = (
    *("recvfrom", "recvmsg", "sendto", "sendmsg", "pwrite64", "pwritev", "pread64", "preadv"),
    *("preadv2", "pwritev2", "fdatasync", "epoll_wait", "epoll_pwait", "epoll_ctl", "futex"),
    *("read", "write", "mmap", "munmap", "poll"),
)
TICK_US = 1e6 / os.sysconf("SC_CLK_TCK")
FUNCTIONS_SHOWN = 28
SYMBOLS_SHOWN = 24
LIBRARIES_SHOWN = 6


@dataclass(frozen=True)
class Usage:
    """User and system processor time of one process, and how long it waited for a processor."""

    user_us: float
    system_us: float
    queued_us: float = 0.0

    @property
    def total_us(self) -> float:
        return self.user_us + self.system_us

    def since(self, earlier: Usage, operations: float) -> Usage:
        """Return what was used for each operation since an earlier look."""
        return Usage(
            (self.user_us - earlier.user_us) / operations,
            (self.system_us - earlier.system_us) / operations,
            (self.queued_us - earlier.queued_us) / operations,
        )


def parse_usage(stat: str) -> Usage:
    """Read /proc/PID/stat (proc(5))."""
    fields = stat.rpartition(")")[2].split()
    return Usage(int(fields[11]) * TICK_US, int(fields[12]) * TICK_US)


def usage(pid: int) -> Usage:
    used = parse_usage(Path(f"/proc/{pid}/stat").read_text())
    return replace(used, queued_us=waits.queued_us(pid))


def operations_with_ramp(measured: fio.Measured) -> float:
    """Return about how many operations an instrument saw: fio counts none of its ramp."""
    return measured.iops * (measured.runtime_s + fio.RAMP_MS / 1000)


def parse_stacks(text: str) -> tuple[dict[str, int], dict[str, int]]:
    """Read py-spy's raw format; return samples by function, its own and with what it calls."""
    own: collections.Counter[str] = collections.Counter()
    total: collections.Counter[str] = collections.Counter()
    for line in text.splitlines():
        stack, _, count = line.rpartition(" ")
        if not stack:
            continue
        # name (path/file.py:12) → file.name
        frames = [
            re.sub(r"^(\S+) \((?:.*/)?([^/:]+?)(?:\.py)?(?::\d+)?\)$", r"\2.\1", frame)
            for frame in stack.split(";")
        ]
        own[frames[-1]] += int(count)
        for frame in set(frames):
            total[frame] += int(count)
    return dict(own), dict(total)


def parse_events(text: str) -> dict[str, int]:
    """Read `perf stat -x,`; return counts by system call."""
    counts = {}
    for line in text.splitlines():
        value, _unit, event, *_ = [*line.split(","), "", ""]
        if value.isdigit() and (name := event.partition("sys_enter_")[2]):
            counts[name] = int(value)
    return counts


def parse_symbols(text: str) -> list[tuple[float, str]]:
    """Read `perf report --stdio` sorted by library and symbol; return (percent, symbol)."""
    found = []
    for line in text.splitlines():
        match = re.match(r"\s*(\d+\.\d+)%\s+(\S+)\s+\[(.)\]\s+(.+?)(?:\s+-)*\s*$", line)
        if match:
            percent, library, ring, symbol = match.groups()
            library = "ours-compiled" if "__mypyc." in library else library.partition(".cpython")[0]
            shown = f"kernel {symbol}" if ring == "k" else f"{library} {symbol}"
            found.append((float(percent), shown))
    return found


@contextlib.contextmanager
def attached(command: Sequence[str]) -> Iterator[subprocess.Popen[str]]:
    """Run an instrument beside the block, which must end before it does; wait for its end."""
    with subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
            process.wait(TOOL_DEADLINE_S)
        finally:
            process.kill()


class Profiler:
    """Loads a running pair and takes one kind of measurement at a time; `workers` are the processes
    that it is about."""

    def __init__(
        self, row: Row, served: Served, workers: Mapping[str, int], folder: Path, seconds: int
    ) -> None:
        self._row = row
        self._size_bytes = runner.SIZES[row.stage]
        self._served = served
        self._folder = folder
        self._seconds = seconds
        self.workers = workers

    def load(self, under: Sequence[str] = ()) -> fio.Measured:
        """One run of the row's load, as the last argument of an instrument if one is given."""
        with self._setting():
            return self._run_fio(under)

    @contextlib.contextmanager
    def _setting(self) -> Iterator[None]:
        """What the suite does around a sample; no instrument is to see it."""
        if self._row.resyncing:
            resync.begin(self._served, self._size_bytes)
            yield
            resync.end(self._served)
        else:
            os.sync()
            yield

    def _run_fio(self, under: Sequence[str] = ()) -> fio.Measured:
        load = fio.arguments(self._row.workload, self._served.uri, self._size_bytes, self._seconds)
        deadline_s = self._seconds + fio.DEADLINE_EXTRA_S
        with runner.placed(self._row, self._served) as client_cpu:
            return fio.parse(fio.run([*under, *load], deadline_s, client_cpu))

    def _recorded(self, pid: int, events: Sequence[str], reader: Sequence[str]) -> str:
        """Have perf record a process for one run of the load; return what `perf READER` prints."""
        log = str(self._folder / f"{pid}.perf")
        self.load(["perf", "record", "-q", "-N", *events, "-o", log, "-p", str(pid), "--"])
        command = ["perf", *reader, "-i", log]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def costs(self) -> tuple[fio.Measured, dict[str, Usage]]:
        """Return the load's figures, and what each worker used per operation."""
        with self._setting():
            before = {name: usage(pid) for name, pid in self.workers.items()}
            measured = self._run_fio()
            return measured, {
                name: usage(pid).since(before[name], operations_with_ramp(measured))
                for name, pid in self.workers.items()
            }

    def syncs(self, pid: int) -> dict[int, list[float]]:
        """Return how many ms each sync of a worker took, by descriptor."""
        reader = ["script", "-F", waits.SYNC_FIELDS]
        return waits.parse_syncs(self._recorded(pid, ["-e", waits.SYNC_EVENTS], reader))

    def system_calls(self) -> dict[str, dict[str, float]]:
        """Return calls per operation by worker."""
        events = ",".join(f"syscalls:sys_enter_{name}" for name in SYSTEM_CALLS)
        found = {}
        for name, pid in self.workers.items():
            log = self._folder / f"{name}.stat"
            command = ["perf", "stat", "-x,", "-o", str(log), "-e", events, "-p", str(pid)]
            operations = operations_with_ramp(self.load([*command, "--"]))
            counts = parse_events(log.read_text())
            found[name] = {call: count / operations for call, count in counts.items() if count}
        return found

    def functions(self) -> dict[str, tuple[dict[str, int], dict[str, int]]]:
        """Return py-spy's samples by worker: own, and with callees.

        Of the thread that holds the interpreter's lock: what waits in a system call is not in it.
        """
        found = {}
        for name, pid in self.workers.items():
            log = self._folder / f"{name}.stacks"
            command = [
                *("py-spy", "record", "--gil", "--format", "raw"),
                *("--output", str(log)),
                *("--rate", str(SAMPLES_PER_S), "--duration", str(self._seconds)),
                *("--pid", str(pid)),
            ]
            with self._setting(), attached(command):
                self._run_fio()
            found[name] = parse_stacks(log.read_text())
        return found

    def symbols(self) -> dict[str, list[tuple[float, str]]]:
        """Return perf's percentages by worker, of kernel and library functions."""
        events = ["-e", "cpu-clock", "-F", str(4 * SAMPLES_PER_S)]
        reader = ["report", "--stdio", "-q", "--sort", "dso,symbol"]
        return {
            name: parse_symbols(self._recorded(pid, events, reader))
            for name, pid in self.workers.items()
        }


def shares(counts: Mapping[str, int], whole: int, cost_us: float, most: int) -> Iterable[str]:
    """Return lines `µs per operation, name`, the dearest first."""
    for name, count in sorted(counts.items(), key=lambda item: -item[1])[:most]:
        yield f"    {count / whole * cost_us:7.2f} µs  {name}"


def show_costs(profiler: Profiler, say: Callable[[str], None]) -> Mapping[str, Usage]:
    """Measure the load and what each process uses for it; say and return that."""
    profiler.load()  # so that every extent is hot
    measured, costs = profiler.costs()
    say(f"{measured.iops:,.0f} IOPS, p50 {measured.p50_us:,.0f} µs, p99 {measured.p99_us:,.0f} µs")
    for name, cost in costs.items():
        say(
            f"{name}: {cost.total_us:.1f} µs/op = user {cost.user_us:.1f} "
            f"+ system {cost.system_us:.1f}; {cost.queued_us:.1f} more waiting for a processor"
        )
    return costs


def show_system_calls(profiler: Profiler, say: Callable[[str], None]) -> None:
    """Measure and say how many of each an operation takes."""
    for name, calls in profiler.system_calls().items():
        shown = ", ".join(f"{call} {n:.2f}" for call, n in sorted(calls.items()) if n >= 0.005)
        say(f"{name}: system calls per operation: {shown}")


def show_syncs(profiler: Profiler, say: Callable[[str], None]) -> None:
    """Measure and say which files are synced during one run of the load, and for how long."""
    for name, pid in profiler.workers.items():
        for fd, durations_ms in sorted(profiler.syncs(pid).items()):
            say(f"{name}: {waits.syncs_line(pid, fd, durations_ms)}")


def show_python(profiler: Profiler, costs: Mapping[str, Usage], say: Callable[[str], None]) -> None:
    """Measure and say which interpreted functions take the time."""
    for name, (own, total) in profiler.functions().items():
        whole = sum(own.values()) or 1
        say(f"{name}: Python functions, their own user time")
        for line in shares(own, whole, costs[name].user_us, FUNCTIONS_SHOWN):
            say(line)
        say(f"{name}: Python functions, with everything they call")
        for line in shares(total, whole, costs[name].user_us, FUNCTIONS_SHOWN):
            say(line)


def show_symbols(
    profiler: Profiler, costs: Mapping[str, Usage], say: Callable[[str], None]
) -> None:
    """Measure and say which functions of the kernel and of libraries take the time."""
    for name, symbols in profiler.symbols().items():
        by_library: dict[str, float] = collections.defaultdict(float)
        for percent, symbol in symbols:
            by_library[symbol.partition(" ")[0]] += percent / 100 * costs[name].total_us
        dearest = sorted(by_library.items(), key=lambda item: -item[1])[:LIBRARIES_SHOWN]
        parts = ", ".join(f"{library} {us:.1f}" for library, us in dearest)
        say(f"{name}: kernel and library functions; in µs: {parts}")
        for percent, symbol in symbols[:SYMBOLS_SHOWN]:
            say(f"    {percent / 100 * costs[name].total_us:7.2f} µs  {symbol}")


@contextlib.contextmanager
def pair(contender: Contender, row: Row, folder: Path) -> Iterator[Served]:
    """Bring up two nodes on volumes that are wholly in the page cache."""
    place = Place(folder / contender.key, runner.SIZES[row.stage])
    place.folder.mkdir()
    with contender.serve(place) as served, contextlib.ExitStack() as stack:
        if not_held := cannot_hold(len(served.copies) * place.size_bytes):
            click.echo(f"The volumes are not locked into the page cache: {not_held}.")
        for copy in served.copies:
            populate(copy)
            if not not_held:
                stack.enter_context(held(copy))
        yield served


def can_be_profiled(row: Row) -> bool:
    """Whether the row's setting is made here, for us and for what we are compared with."""
    return row.resyncing or (row.stage is Stage.LOCAL and {"repl", "limit"} <= set(row.contenders))


def show(profiler: Profiler, *, interpreted: bool = False) -> None:
    """Measure and print everything. py-spy sees no compiled function."""
    costs = show_costs(profiler, click.echo)
    show_system_calls(profiler, click.echo)
    show_syncs(profiler, click.echo)
    if interpreted:
        show_python(profiler, costs, click.echo)
    show_symbols(profiler, costs, click.echo)


def show_both(row: Row, folder: Path, seconds: int, *, interpreted: bool, spin: bool) -> None:
    """Print the profile of our pair, then that of what it is compared with."""
    root = ROOT if interpreted else builds.compiled(ROOT)
    options = () if spin else ("spin = false",)
    with pair(Repl("repl", "", replicated=True, root=root, options=options), row, folder) as served:
        workers = {node.name: node.worker_pid() for node in served.nodes}
        click.echo(f"{row.title}:")
        show(Profiler(row, served, workers, folder, seconds), interpreted=interpreted)
        if row.resyncing:
            click.echo("\nThe same load after the resync:")
            after = Profiler(replace(row, resyncing=False), served, workers, folder, seconds)
            show(after, interpreted=interpreted)
            return
    click.echo("\nThe C program that moves the same bytes:")
    with pair(Limit("limit", "", replicated=True), row, folder) as served:
        (first,), (second,) = served.primary, served.secondary
        show(Profiler(row, served, {"first node": first, "second node": second}, folder, seconds))


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("row_key", metavar="ROW")
@click.option("--seconds", type=click.IntRange(2, 60), default=5, show_default=True)
@click.option("--interpreted", is_flag=True, help="The sources, not the compiled build.")
@click.option("--no-spin", is_flag=True, help="With `spin = false`: no idle looks are counted.")
def main(row_key: str, seconds: int, interpreted: bool, no_spin: bool) -> None:
    """Show where the time of one operation of ROW (a key of bench/cells.py) goes."""
    rows = {row.key: row for row in FULL.rows if can_be_profiled(row)}
    if row_key not in rows:
        raise click.UsageError(f"{row_key} cannot be profiled; these rows can: {' '.join(rows)}")
    tools = ("perf", "py-spy") if interpreted else ("perf",)
    if reason := fio.missing() or missing_command(*tools):
        raise click.UsageError(f"{reason}: run `deploy/setup/setup.sh bench`")
    unwind_on_signals()
    try:
        with tempfile.TemporaryDirectory(prefix="repl-profile-") as folder:
            show_both(
                rows[row_key], Path(folder), seconds, interpreted=interpreted, spin=not no_spin
            )
    except resync.EndedEarly as error:
        raise click.ClickException(f"{error}: give fewer --seconds") from error
    except ContenderBroke as error:
        raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
