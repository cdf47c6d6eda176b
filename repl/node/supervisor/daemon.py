"""The process around the supervisor: arguments, environment, signals and exit status.

An error that an operator can act on is printed to stderr as three lines. Any other exception is a
bug, and ends the process with a traceback and exit status 1.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import sys
from collections.abc import Sequence
from typing import Final, NoReturn

import repl
from nbdserver.linux.process import raise_descriptor_limit
from repl.config.settings import Config, load_config
from repl.messages.errors import ReplError, UsageError
from repl.messages.plurals import counted
from repl.node import logs, signals
from repl.node.event_loop import new_event_loop
from repl.node.supervisor.admission import gate
from repl.node.supervisor.admission.examiner import Examiner
from repl.node.supervisor.process import systemd
from repl.node.supervisor.process.failures import FailureWatch
from repl.node.supervisor.reload.hangups import Hangups
from repl.node.supervisor.supervisor import Supervisor
from repl.node.supervisor.workers.launcher import WORKER_COMMAND
from repl.node.tasks import Tasks
from repl.system import log_stream
from repl.system.background import spawn
from repl.system.spawn import open_closed_streams, tolerate_narrow_locale

#: With it, the supervisor weighs as much as nine workers.
NICENESS: Final = -10


class _Arguments(argparse.ArgumentParser):
    """An argument parser that raises UsageError instead of exiting."""

    def error(self, message: str) -> NoReturn:
        raise UsageError("the arguments cannot be used", message, f"{self.prog} --help")


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    """Return `config`, `node` and `log_format`. Raises UsageError; --help and --version exit."""
    parser = _Arguments(
        prog="repld",
        description="Serve replicated volumes as NBD block devices. Use replctl to operate them.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--config", metavar="FILE", required=True, help="the node's configuration (TOML)"
    )
    parser.add_argument(
        "--node",
        metavar="NAME",
        help="if FILE describes both nodes: which this is (default: by the host name)",
    )
    parser.add_argument(
        "--log-format", choices=("text", "json"), default="text", help="how to log to stderr"
    )
    parser.add_argument("--version", action="version", version=f"repld {repl.__version__}")
    return parser.parse_args(argv)


def refuse_without_assertions() -> None:
    """Raise UsageError under `python -O`, because data safety relies on the assertions."""
    if sys.flags.optimize:
        raise UsageError(
            "repld does not run with assertions switched off",
            "python -O or PYTHONOPTIMIZE removes checks that stop a bug before it reaches a disk",
            "unset PYTHONOPTIMIZE and start Python without -O",
        )


def run_before_workers() -> None:
    """Raise this thread's priority, if that is allowed. Children and new threads do not inherit it.

    All workers wait for the supervisor: for their peers' connections, and for etcd. With an equal
    share of the processors, a hundred busy ones would starve it.
    """
    with contextlib.suppress(OSError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER and os.nice(0) == 0:
            os.sched_setscheduler(0, os.SCHED_OTHER | os.SCHED_RESET_ON_FORK, os.sched_param(0))
            os.nice(NICENESS)


async def run(config: Config, worker_command: Sequence[str]) -> None:
    """Run the node until SIGTERM or SIGINT, then stop it cleanly. SIGHUP reloads it.

    On a machine that may be a clone, the node does not start until that is ruled out.
    Raises ReplError if it cannot start, or if it has stopped by itself.
    """
    loop = asyncio.get_running_loop()
    stop_asked = asyncio.Event()
    for number in signals.STOP:
        loop.add_signal_handler(number, stop_asked.set)
    failures = FailureWatch(loop, stop_asked.set)
    hangups = Hangups(loop)
    signals.report(signals.IGNORED, logs.logger("node").info, hangups.on_signal)
    examiner = Examiner(config, stop_asked.set)
    pinging = spawn(loop, _ping_systemd(), "ping systemd's watchdog")
    try:
        if await gate.admit(examiner, hangups, stop_asked):
            await _run_node(examiner, worker_command, hangups, stop_asked)
    finally:
        pinging.cancel()
    if failures.fatal is not None:
        raise failures.fatal
    if examiner.refusal is not None:
        raise examiner.refusal


async def _run_node(
    examiner: Examiner, worker_command: Sequence[str], hangups: Hangups, stop_asked: asyncio.Event
) -> None:
    config = examiner.config
    log = logs.logger("node")
    supervisor = Supervisor(
        config, worker_command=worker_command, check_listing=examiner.check_listing
    )
    supervisor.reloader.follow(examiner.reconfigure)
    supervisor.reloader.follow(lambda new: systemd.notify(_unit_status(len(new.volumes))))
    await supervisor.start()
    for note in config.notes:
        log.info(note)
    tasks = Tasks()
    tasks.start(hangups.serve(supervisor.reloader.reload), "reload on SIGHUP", essential=True)
    tasks.start(examiner.follow(), "record this machine")
    try:
        systemd.notify(f"READY=1\n{_unit_status(len(config.volumes))}")
        await stop_asked.wait()
        log.info("The node is stopping.")
        systemd.notify("STOPPING=1")
    finally:
        await supervisor.stop()
        tasks.cancel()


async def _ping_systemd() -> None:
    """Show systemd that the loop runs, until cancelled. Its watchdog stays armed in a stop."""
    interval_s = systemd.watchdog_interval_s()
    while interval_s is not None:
        await asyncio.sleep(interval_s)
        systemd.notify("WATCHDOG=1")


def main(argv: Sequence[str] | None, worker_command: Sequence[str] | None) -> int:
    """Run the daemon and return its exit status. `signals.IGNORED` must be blocked."""
    open_closed_streams()
    tolerate_narrow_locale()
    log_stream.install()
    # A module that is imported later would be cached on a filesystem that may be frozen by then.
    sys.dont_write_bytecode = True
    try:
        refuse_without_assertions()
        arguments = parse_arguments(argv)
        config = load_config(arguments.config, arguments.node)
        logs.configure(arguments.log_format)
        raise_descriptor_limit()
        run_before_workers()
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(run(config, worker_command or WORKER_COMMAND))
    except ReplError as error:
        print(error.lines(), file=sys.stderr)
        return error.exit_status
    return 0


def _unit_status(volume_count: int) -> str:
    return f"STATUS={counted(volume_count, 'volume')}"
