"""`replctl`: the table of verbs, the global options, and the exit status of every failure.

Exit status: 0 done, 1 unexpected, 2 usage, 3 daemon unreachable, 4 no such volume or peer,
5 refused as unsafe, 6 timed out, 7 not confirmed, 8 configuration invalid, 9 permission;
`status --check`: 10 degraded, 11 critical. Only click and the standard library are imported when
it starts.
"""

from __future__ import annotations

import difflib
import os
import sys

import click

from repl.api.client import Client
from repl.cli.commands.attach import attach, detach, detach_all
from repl.cli.commands.cluster import cluster
from repl.cli.commands.config import config
from repl.cli.commands.events import events
from repl.cli.commands.failover import failover
from repl.cli.commands.metadata import metadata
from repl.cli.commands.mount import mount, umount
from repl.cli.commands.peer import connect, disconnect
from repl.cli.commands.resync import resync
from repl.cli.commands.role import continue_, demote, promote
from repl.cli.commands.splitbrain import splitbrain
from repl.cli.commands.status import status
from repl.cli.commands.switch import services, switch
from repl.cli.commands.tls import tls
from repl.cli.commands.version import version
from repl.cli.commands.volume import volume
from repl.cli.commands.wait import wait
from repl.cli.output import ReaderGone, Session, report
from repl.config.kinds import UNIX_PATH_BYTES_MAX
from repl.config.settings import CONTROL_DEFAULT
from repl.errors import ReplError, UsageError
from repl.spawn import open_closed_streams

INTERRUPTED_EXIT_STATUS = 130
"""What a shell expects of a program that was ended by Ctrl-C."""


@click.group(
    no_args_is_help=False,
    context_settings={"help_option_names": ["--help"], "max_content_width": 100},
    epilog="Exit status: 0 done, 1 unexpected, 2 usage, 3 daemon unreachable, 4 no such volume or "
    "peer, 5 refused as unsafe, 6 timed out, 7 not confirmed, 8 configuration invalid, "
    "9 permission; status --check: 10 degraded, 11 critical.",
)
@click.option(
    "--socket",
    metavar="PATH",
    envvar="REPL_SOCKET",
    default=CONTROL_DEFAULT,
    show_default=True,
    help="The daemon's control socket; also $REPL_SOCKET.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object, errors included.")
@click.pass_context
def cli(context: click.Context, socket: str, as_json: bool) -> None:
    """Operate the replicated volumes of this node."""
    if not 0 < len(os.fsencode(socket)) <= UNIX_PATH_BYTES_MAX:
        raise UsageError(
            f"{socket!r} cannot be a Unix socket.",
            f"its path must have 1 to {UNIX_PATH_BYTES_MAX} bytes",
            "name the daemon's control socket:  replctl --socket /run/repl/repld.sock status",
        )
    context.obj = Session(Client(socket), as_json)


for _verb in (
    status,
    promote,
    demote,
    switch,
    services,
    continue_,
    failover,
    wait,
    connect,
    disconnect,
    splitbrain,
    attach,
    detach,
    detach_all,
    mount,
    umount,
    resync,
    events,
    volume,
    metadata,
    config,
    cluster,
    tls,
    version,
):
    cli.add_command(_verb)


def main(argv: list[str] | None = None) -> int:
    """Run one command, print any error, and return the exit status."""
    arguments = sys.argv[1:] if argv is None else argv
    # Detected before parsing, so that parse errors are JSON too. No valid name equals "--json".
    as_json = "--json" in arguments
    try:
        result = cli.main(args=arguments, prog_name="replctl", standalone_mode=False)
    except ReplError as failure:
        error = failure
    except click.Abort:
        return INTERRUPTED_EXIT_STATUS
    except click.ClickException as failure:
        error = _usage(failure, arguments)
    except ReaderGone:
        return ReplError.exit_status
    else:
        return result if isinstance(result, int) else 0
    try:
        report(error, as_json)
    except (ReaderGone, ReplError):
        report(error, as_json=False)
    return error.exit_status


def _usage(failure: click.ClickException, arguments: list[str]) -> UsageError:
    """Convert a click error to a UsageError with a reason and a next step."""
    context = getattr(failure, "ctx", None)
    path = context.command_path if context is not None else "replctl"
    why = "the command's form is:  replctl [--socket PATH] [--json] VERB ..."
    if context is not None and context.command is not cli:
        usage = " ".join(context.command.collect_usage_pieces(context))
        why = f"the command's form is:  {path} {usage}"
    next_step = f"{path} --help"
    if isinstance(failure, click.NoSuchOption) and failure.option_name in ("--json", "--socket"):
        why = f"{failure.option_name} is a global option and must come before the verb"
        next_step = _global_first(failure.option_name, arguments)
    elif isinstance(context, click.Context) and isinstance(context.command, click.Group):
        known = context.command.list_commands(context)
        tried = [word for word in arguments if word not in known and f"'{word}'" in str(failure)]
        close = difflib.get_close_matches(tried[0], known, n=1) if tried else []
        next_step = f"{path} {close[0]} --help" if close else next_step
    message = " ".join(failure.format_message().split())
    return UsageError(message or "The arguments are not usable.", why, next_step)


def _global_first(option: str, arguments: list[str]) -> str:
    """Return the same command with a misplaced global option where it belongs."""
    if option == "--json":
        rest = [word for word in arguments if word != option]
        return " ".join(["replctl", option, *rest])
    return "replctl --socket PATH VERB ..."


def entry() -> None:
    """Run as the console script `replctl`."""
    open_closed_streams()
    exit_status = main()
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            # The error was already reported or ignored. Keep the interpreter's flush at exit from
            # reporting it again.
            os.dup2(os.open(os.devnull, os.O_RDWR), stream.fileno())
            if stream is sys.stdout:
                exit_status = exit_status or ReplError.exit_status
    sys.exit(exit_status)


if __name__ == "__main__":
    entry()
