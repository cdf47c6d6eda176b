"""The table in which a process of the daemon finds the handler of a command."""

from __future__ import annotations

import importlib
import pkgutil
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar

from repl.api.commands import JsonObject
from repl.api.declaration import Command

CallT = TypeVar("CallT")
CommandT = TypeVar("CommandT", bound=Command)
Handler = Callable[[CallT, CommandT], Awaitable[JsonObject]]


class Handlers(Generic[CallT]):
    """One process's handlers. Each takes that process's `Call` and the command."""

    def __init__(self) -> None:
        self.table: dict[type[Command], Handler[CallT, Any]] = {}

    def __call__(
        self, command: type[CommandT]
    ) -> Callable[[Handler[CallT, CommandT]], Handler[CallT, Any]]:
        """Return a decorator that makes a function the handler of `command`."""
        assert command not in self.table, f"{command.verb} has two handlers"
        return lambda handler: self.table.setdefault(command, handler)

    def load(self, package: str) -> None:
        """Import every module of a package, so that its handlers enter the table."""
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__):
            importlib.import_module(f"{package}.{module.name}")
