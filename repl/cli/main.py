"""`replctl`: the global options, and the exit status of every failure.

Exit status: 0 done, 1 unexpected, 2 usage, 3 daemon unreachable, 4 no such volume or peer,
5 refused as unsafe, 6 timed out, 7 not confirmed, 8 configuration invalid, 9 permission;
`status --check`: 10 degraded, 11 critical. The verbs are listed in `repl.cli.verbs`.
"""

from __future__ import annotations

import dataclasses
import gc
import os
import sys
from typing import Any

import click

from repl import __version__
from repl.api.client import BoundClient, Client
from repl.cli.output import ReaderGone, Session, report, write_data
from repl.cli.parameters import refuse_empty_values
from repl.cli.verbs import LazyCommands, Verbs
from repl.cli.witness import explain_absence
from repl.config.constants import CONTROL_DEFAULT, UNIX_PATH_BYTES_MAX
from repl.messages.errors import ReplError, UsageError
from repl.system.spawn import open_closed_streams, tolerate_narrow_locale

INTERRUPTED_EXIT_STATUS = 130
"""What a shell expects of a program that was ended by Ctrl-C."""
_HELP_OPTIONS = ["-h", "--help"]
_SUMMARY_MAX = 200
#: The shells' scripts ask for a completion through this variable.
_COMPLETE = "_REPLCTL_COMPLETE"


def _client(socket: str) -> Client:
    if not 0 < len(os.fsencode(socket)) <= UNIX_PATH_BYTES_MAX:
        raise UsageError(
            f"{socket!r} cannot be a Unix socket.",
            f"its path must have 1 to {UNIX_PATH_BYTES_MAX} bytes",
            "name the daemon's control socket:  replctl --socket /run/repl/repld.sock status",
        )
    return BoundClient(socket, explain_absence)


def _on_version(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if is_given and not context.resilient_parsing:
        write_data(f"replctl {__version__}")
        context.exit()


def _on_socket(context: click.Context, _option: click.Parameter, socket: str | None) -> None:
    if socket is not None and context.obj is not None:
        context.obj = dataclasses.replace(context.obj, client=_client(socket))


def _on_json(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    if is_given and context.obj is not None:
        context.obj = dataclasses.replace(context.obj, as_json=True)


def _accept_global_options(command: click.Command) -> None:
    """Let the global options also stand behind `command`."""
    unlisted: dict[str, Any] = {"hidden": True, "expose_value": False, "is_eager": True}
    command.context_settings["help_option_names"] = _HELP_OPTIONS
    # By itself, click cuts a summary off where the line ends.
    command.short_help = command.short_help or command.get_short_help_str(limit=_SUMMARY_MAX)
    taken = {form for parameter in command.params for form in parameter.opts}
    command.params += [
        option
        for option in (
            click.Option(["--socket"], callback=_on_socket, **unlisted),
            click.Option(["--json"], is_flag=True, callback=_on_json, **unlisted),
            click.Option(["--version"], is_flag=True, callback=_on_version, **unlisted),
        )
        if option.opts[0] not in taken
    ]


def _prepare(command: click.Command) -> None:
    """Give `command`, and each command in it, what all commands share."""
    refuse_empty_values(command)
    _accept_global_options(command)
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            _prepare(inner)


@click.group(
    cls=Verbs,
    commands=LazyCommands(_prepare),
    no_args_is_help=False,
    context_settings={"help_option_names": _HELP_OPTIONS, "max_content_width": 100},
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
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_on_version,
    help="Print replctl's version.",
)
@click.pass_context
def cli(context: click.Context, socket: str, as_json: bool) -> None:
    """Operate a cluster of replicated volumes, from any of its nodes.
    The options may stand before or after the verb.
    """
    context.obj = Session(_client(socket), as_json)


def main(argv: list[str] | None = None) -> int:
    """Run one command, print any error, and return the exit status."""
    if os.environ.get(_COMPLETE):
        from repl.cli.completion import complete

        return complete(_COMPLETE)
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
        error = _usage(failure)
    except ReaderGone:
        return ReplError.exit_status
    else:
        return result if isinstance(result, int) else 0
    try:
        report(error, as_json)
    except (ReaderGone, ReplError):
        report(error, as_json=False)
    return error.exit_status


def _usage(failure: click.ClickException) -> UsageError:
    """Convert a click error to a UsageError with a reason and a next step."""
    context = getattr(failure, "ctx", None)
    path = context.command_path if context is not None else "replctl"
    if isinstance(failure, click.NoSuchCommand):
        from repl.cli.guesses import no_such_command

        return no_such_command(path.partition(" ")[2], failure.command_name)
    why = "the command's form is:  replctl [--socket PATH] [--json] VERB ..."
    if context is not None and context.command is not cli:
        usage = " ".join(context.command.collect_usage_pieces(context))
        why = f"the command's form is:  {path} {usage}"
    message = " ".join(failure.format_message().split())
    return UsageError(message or "The arguments are not usable.", why, f"{path} --help")


def entry() -> None:
    """Run as the console script `replctl`."""
    open_closed_streams()
    tolerate_narrow_locale()
    exit_status = main()
    gc.freeze()  # so that the interpreter's exit does not search every object for cycles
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
