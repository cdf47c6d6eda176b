"""The declarations of the commands and the handlers of both processes agree."""

from __future__ import annotations

from typing import get_args

import pytest

from repl.api.commands import COMMANDS
from repl.api.declaration import Process, arguments_of
from repl.node.supervisor.commands import handles as in_supervisor
from repl.node.worker.commands import handles as in_worker


@pytest.mark.parametrize(
    ("place", "handlers"), [(Process.SUPERVISOR, in_supervisor), (Process.WORKER, in_worker)]
)
def test_a_process_has_a_handler_for_exactly_the_commands_that_run_in_it(place, handlers):
    declared = {command for command in COMMANDS.values() if place in command.runs_in}
    assert not declared - handlers.table.keys(), "declared without a handler"
    assert not handlers.table.keys() - declared, "handled without such a declaration"


def test_no_two_commands_share_a_route():
    routes = [command.route for command in COMMANDS.values() if command.route]
    assert len(set(routes)) == len(routes)


def test_a_second_handler_is_refused():
    with pytest.raises(AssertionError):
        in_worker(COMMANDS["promote"])


@pytest.mark.parametrize("command", COMMANDS.values(), ids=list(COMMANDS))
def test_a_declaration_can_be_served(command):
    arguments = arguments_of(command).values()
    assert command.__doc__, "the reference shows the docstring"
    assert not (command.route.startswith("GET") and arguments), "a GET has no body"
    if command.route and "/NAME/" not in command.route:
        assert command.runs_in == Process.SUPERVISOR, "without a volume, there is no worker"
        assert not any(argument.names for argument in arguments), "and there are no peers"
    for argument in arguments:
        kinds = get_args(argument.kind) or [argument.kind]
        assert type(argument.default) in kinds
        assert set(kinds) <= {str, int, bool, type(None)}, "parse_body checks no other type"
