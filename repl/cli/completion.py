"""Tab completion for bash, zsh and fish.

click does the work, on commands that are built from the outline, so no command's module is
imported. The names of volumes, nodes and snapshots come from the running daemon.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import click
from click import shell_completion
from click.shell_completion import CompletionItem

from repl.api.client import Client
from repl.cli import outline
from repl.cli.verbs import respelled
from repl.config.constants import CONTROL_DEFAULT, NAME_PATTERN, SNAPSHOT_NAME_PATTERN
from repl.messages.errors import ReplError

#: The shell is blocked meanwhile, so a daemon that hangs gets no more than this.
WAIT_S = 2.0

#: Takes the context and the beginning of a word. It may also return words that begin otherwise.
Source = Callable[[click.Context, str], Iterable[str]]


def complete(variable: str) -> int:
    """Print the script or the words that this environment variable asks for. Return the status."""
    shell_completion.add_completion_class(_Bash)
    instruction = os.environ[variable]
    return shell_completion.shell_complete(_command(""), {}, "replctl", variable, instruction)


# The commands.


class _Group(click.Group):
    """A group that builds only the commands that are asked for. `words` is its key."""

    words = ""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(outline.commands_in(self.words))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        words = f"{self.words} {cmd_name}".strip()
        return _command(words) if cmd_name and words in outline.read()["commands"] else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        return super().resolve_command(ctx, args if self.words else respelled(args))


def _command(words: str) -> click.Command:
    commands = outline.read()["commands"]
    params = list(map(_parameter, commands[words]["parameters"]))
    if words:
        # The global options may also stand behind a verb.
        taken = {form for each in params for form in each.opts}
        if "--socket" not in taken:
            params.append(click.Option(["--socket"], hidden=True))
        if "--json" not in taken:
            params.append(click.Option(["--json"], is_flag=True, hidden=True))
    summary = commands[words]["summary"]
    if words and not any(each.startswith(f"{words} ") for each in commands):
        return click.Command(words, params=params, short_help=summary)
    group = _Group(words, params=params, short_help=summary)
    group.words = words
    return group


def _parameter(described: outline.Parameter) -> click.Parameter:
    offer = partial(_offer, described)
    name = described["name"]
    if "forms" not in described:
        return click.Argument([name], nargs=described["words"], shell_complete=offer)
    return click.Option(
        [*described["forms"], name],
        is_flag=described["words"] == 0 or None,
        multiple=described.get("is_repeatable", False),
        help=described["help"],
        shell_complete=offer,
    )


def _offer(
    described: outline.Parameter, context: click.Context, _parameter: click.Parameter, start: str
) -> list[CompletionItem[str]]:
    found = [each for each in described.get("choices", ()) if each.startswith(start)]
    for source in described.get("sources", ()):
        if found:
            break
        if source in ("file", "dir"):
            return [CompletionItem(start, type=source)]  # The shell knows these.
        words = SOURCES[source](context, start)
        # A code may be typed in lower case.
        found = sorted({each for each in words if each.startswith((start, start.upper()))})
    return [CompletionItem(each) for each in found]


# The sources of words.


def _ask(context: click.Context, question: Callable[[Client], Iterator[str]]) -> list[str]:
    """Return the names that the daemon gives within `WAIT_S`. Never fails."""
    client = Client(_socket_of(context))
    names: list[str] = []

    def ask() -> None:
        with contextlib.suppress(ReplError, LookupError, TypeError):
            for name in question(client):
                names.append(str(name))

    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(WAIT_S)
    return list(names)


def _socket_of(context: click.Context | None) -> str:
    while context is not None:
        if isinstance(socket := context.params.get("socket"), str):
            return socket
        context = context.parent
    return os.environ.get("REPL_SOCKET") or CONTROL_DEFAULT


def _listing(client: Client, status: dict[str, Any], field: str) -> Iterator[str]:
    """Yield the names of the cluster's "volumes" or "nodes", which a node's status may lack."""
    if "cluster" in status:
        from repl.api.cluster_commands import ClusterList

        yield from (each["name"] for each in client.run(ClusterList())[field])


def _volumes(context: click.Context, start: str) -> Iterable[str]:
    """Offer the volumes, and behind "VOL@" the snapshots of VOL."""
    if "@" in start:
        return _joined_snapshots(context, start)

    def question(client: Client) -> Iterator[str]:
        status = client.status()
        yield from (each["name"] for each in status["volumes"])
        yield from _listing(client, status, "volumes")

    return filter(NAME_PATTERN.fullmatch, _ask(context, question))


def _nodes(context: click.Context, _start: str) -> Iterable[str]:
    def question(client: Client) -> Iterator[str]:
        from repl.api.replicas import other_replicas

        status = client.status()
        yield status["node"]
        for volume in status["volumes"]:
            yield from (peer["name"] for peer in other_replicas(volume))
        yield from _listing(client, status, "nodes")

    return filter(NAME_PATTERN.fullmatch, _ask(context, question))


def _joined_nodes(context: click.Context, start: str) -> Iterable[str]:
    """Complete the name behind the last comma."""
    earlier, comma, last = start.rpartition(",")
    unnamed = set(_nodes(context, last)) - set(earlier.split(","))
    return (earlier + comma + name for name in unnamed)


def _snapshots(context: click.Context, _start: str) -> Iterable[str]:
    volume = context.params.get("volume")
    return _snapshots_of(context, volume) if isinstance(volume, str) else ()


def _joined_snapshots(context: click.Context, start: str) -> Iterable[str]:
    """Complete VOL@SNAPSHOT, once the "@" is typed."""
    volume, at, _ = start.partition("@")
    return [f"{volume}@{name}" for name in _snapshots_of(context, volume)] if at else []


def _snapshots_of(context: click.Context, volume: str) -> Iterable[str]:
    def question(client: Client) -> Iterator[str]:
        from repl.api.commands import SnapshotList

        yield from (each["name"] for each in client.run(SnapshotList(), volume)["snapshots"])

    if not NAME_PATTERN.fullmatch(volume):
        return ()
    return filter(SNAPSHOT_NAME_PATTERN.fullmatch, _ask(context, question))


def _settings(_context: click.Context, start: str) -> Iterable[str]:
    """Offer "KEY=", and behind that the key's values."""
    settings = outline.read()["settings"]
    key, sign, _ = start.partition("=")
    if sign:
        return (f"{key}={value}" for value in settings.get(key, ()))
    return (f"{each}=" for each in settings)


def _commands(context: click.Context, _start: str) -> Iterable[str]:
    earlier = context.params.get("words")
    return outline.commands_in(" ".join(earlier) if isinstance(earlier, tuple) else "")


SOURCES: Final[dict[str, Source]] = {
    "volume": _volumes,
    "node": _nodes,
    "nodes": _joined_nodes,
    "snapshot": _snapshots,
    "volume@snapshot": _joined_snapshots,
    "setting": _settings,
    "key": lambda _context, _start: outline.read()["settings"],
    "topic": lambda _context, _start: outline.read()["topics"],
    "command": _commands,
}


# bash.

_BASH_SCRIPT: Final = """\
%(complete_func)s() {
    local type value
    while IFS=, read -r type value; do
        case $type in
            dir) compopt -o dirnames ;;
            file) compopt -o default ;;
            plain)
                COMPREPLY+=("$value")
                if [[ $value == *= ]]; then compopt -o nospace; fi ;;
        esac
    done < <(IFS=$'\\n'; env COMP_WORDS="${COMP_WORDS[*]}" COMP_CWORD="$COMP_CWORD" \\
        COMP_TYPED="${COMP_LINE:0:COMP_POINT}" COMP_REPLACED="$2" \\
        %(complete_var)s=bash_complete "${1/#\\~/$HOME}")
    return 0
}

complete -o nosort -F %(complete_func)s %(prog_name)s
"""


class _Bash(shell_completion.BashComplete):
    """Completion of KEY=VALUE and VOL@SNAPSHOT, which bash takes for several words each.

    The script passes the line up to the cursor, and the part of its last word that bash replaces.
    A shell that has loaded the script of an older release passes neither.
    """

    source_template = _BASH_SCRIPT
    #: The beginning of the last word, which bash leaves as it is.
    _kept = ""

    def get_completion_args(self) -> tuple[list[str], str]:
        typed = os.environ.get("COMP_TYPED")
        if not typed:
            return super().get_completion_args()
        arguments = shell_completion.split_arg_string(typed)[1:]
        start = arguments.pop() if arguments and not typed[-1].isspace() else ""
        self._kept = start.removesuffix(os.environ.get("COMP_REPLACED", start))
        return arguments, start

    def format_completion(self, item: CompletionItem[Any]) -> str:
        return f"{item.type},{str(item.value).removeprefix(self._kept)}"
