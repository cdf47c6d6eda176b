"""A value that a script's unset variable has left empty does not count as left out."""

import click
import pytest

from repl.cli.main import cli
from repl.messages.errors import UsageError

MEANINGFUL = {"set --claim", "set --owner", "mount --options"}
#: The same as the option without a value, which asks for the name.
ASKS = {"promote --lose-data"}


def commands(group=cli, path=()):
    for name in group.commands:
        command = group.commands[name]
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))
        if not command.hidden:
            yield " ".join((*path, name)), command


def takes_empty(command, parameter):
    value = [""] * abs(parameter.nargs) if parameter.multiple or parameter.nargs != 1 else ""
    context = click.Context(command, obj=None)
    try:
        parameter.handle_parse_result(context, {parameter.name: value}, [])
    except (click.UsageError, UsageError):
        return False
    return True


def test_no_command_takes_an_empty_value_that_has_no_meaning():
    found = {
        f"{name} {each.opts[0]}"
        for name, command in commands()
        for each in command.params
        if each.opts[0] not in ("--socket", "--confirm")  # they have refusals of their own
        if not getattr(each, "is_flag", False) and takes_empty(command, each)
    }
    assert found == MEANINGFUL | ASKS


@pytest.mark.parametrize(
    "words",
    [
        ("delete", "db", "--purge", "--confirm=db", "--id="),
        ("undelete", "db", "--id="),
        ("create", "vm", "1G", "--from="),
        ("create", "vm", "1G", "--nodes", ""),
        ("move", "db", "--from", "alpha", "--disk="),
        ("snapshot", "create", "db", ""),
        ("backup", "init", "nas", "--key-file="),
    ],
    ids=" ".join,
)
def test_it_is_refused_before_any_request(daemon, replctl, words):
    assert replctl(*words).exit_status == UsageError.exit_status
    assert not daemon.requests
