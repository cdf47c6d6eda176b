"""`python -m bench.profiling ROW`: where the time of one operation goes in our two workers.

It runs the row's load under one instrument at a time, and prints each instrument's own report.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import click

from bench import fio, runner
from bench.cells import FULL, Suite
from bench.contenders.ours import NO_LANE, Repl
from bench.processes import ContenderBroke, missing_command, unwind_on_signals

LINES_SHOWN = 30
#: Name: a command that watches the process PID until SIGINT, and one that prints its FILE.
INSTRUMENTS = {
    "Processor time and system calls": (
        "perf stat -o FILE -e task-clock,context-switches,syscalls:sys_enter_* -p PID",
        "grep -E '^ *[1-9]' FILE | sort -gr",
    ),
    "Kernel, library and C functions": (
        "perf record -q -N -e cpu-clock -F 2000 -o FILE -p PID",
        "perf report --stdio -q --sort dso,symbol -i FILE | cut -c1-110",
    ),
}
#: py-spy sees no C function. Its raw format is a stack and a count on each line.
PYTHON = (
    "py-spy record --gil --function --format raw --rate 500 --output FILE --pid PID",
    "sed 's/.*;//' FILE | awk '{n=$NF; $NF=\"\"; s[$0]+=n} END {for (f in s) print s[f], f}' "
    "| sort -gr",
)


def show(instrument: tuple[str, str], pid: int, file: Path, load: Callable[[], str]) -> None:
    """Run the load while the instrument watches the process, and print both results."""
    watch, read = (each.replace("FILE", str(file)).replace("PID", str(pid)) for each in instrument)
    with subprocess.Popen(watch.split(), stdout=subprocess.DEVNULL) as watcher:
        try:
            click.echo(load())
        finally:
            watcher.send_signal(signal.SIGINT)
    printed = subprocess.run(["sh", "-c", read], capture_output=True, text=True, check=False)
    click.echo("\n".join((printed.stdout or printed.stderr).splitlines()[:LINES_SHOWN]))


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("row_key", metavar="ROW")
@click.option("--seconds", type=click.IntRange(2, 60), default=5, show_default=True)
@click.option("--no-lane", is_flag=True, help="On the Python path, and with its Python functions.")
@click.option("--no-spin", is_flag=True, help="With `spin = false`: no idle looks are counted.")
def main(row_key: str, seconds: int, no_lane: bool, no_spin: bool) -> None:
    """Show where the time of one operation of ROW (a key of bench/cells.py) goes."""
    rows = {row.key: row for row in FULL.rows if "repl" in row.contenders and not row.polled}
    if row_key not in rows:
        raise click.UsageError(f"{row_key} cannot be profiled; these rows can: {' '.join(rows)}")
    tools = ("perf", "py-spy") if no_lane else ("perf",)
    if reason := fio.missing() or missing_command(*tools):
        raise click.UsageError(f"{reason}: run `deploy/setup/setup.sh bench`")
    unwind_on_signals()
    row = replace(rows[row_key], contenders=("repl",))
    options = ("spin = false",) if no_spin else ()
    ours = Repl("repl", "", replicated=True, options=options, launcher=NO_LANE if no_lane else ())
    instruments = INSTRUMENTS | ({"Python functions": PYTHON} if no_lane else {})
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-profile-")))
        running = runner.Runner(Suite("profile", (row,), 1, seconds), {"repl": ours}, folder, print)

        def load() -> str:
            measured = running.measure(row, served, seconds)
            return f"{measured.operations:,} operations, {measured.iops:,.0f} a second"

        try:
            served = running.start(stack, "repl", [row])
            for node in served.nodes:
                for title, instrument in instruments.items():
                    click.echo(f"\n{row.title}, on {node.name}. {title}:")
                    running.prepare(row, served)
                    show(instrument, node.worker_pid(), folder / "instrument", load)
        except ContenderBroke as error:
            raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
