"""The table of `replctl`'s verbs. A verb's module is imported only when the verb is used."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, MutableMapping

import click

#: Each verb, in the order of the reference, and its "MODULE:NAME" in `repl.cli.commands`.
#: A verb of two words joins the group that its first word names.
VERBS = {
    "status": "status:status",
    "promote": "role:promote",
    "demote": "role:demote",
    "switch": "switch:switch",
    "services": "switch:services",
    "continue": "role:continue_",
    "failover": "failover:failover",
    "wait": "wait:wait",
    "connect": "peer:connect",
    "disconnect": "peer:disconnect",
    "splitbrain": "splitbrain:splitbrain",
    "undo": "undo:undo",
    "attach": "attach:attach",
    "detach": "attach:detach",
    "detach-all": "attach:detach_all",
    "mount": "mount:mount",
    "umount": "mount:umount",
    "resync": "resync:resync",
    "verify": "verify:verify",
    "events": "events:events",
    "explain": "explain:explain",
    "volume": "volume:volume",
    "volume create": "create:create",
    "volume remove": "remove:remove",
    "volume grow": "grow:grow",
    "metadata": "metadata:metadata",
    "config": "config:config",
    "config reload": "reload:reload",
    "cluster": "cluster:cluster",
    "tls": "tls:tls",
    "report": "report:report",
    "version": "version:version",
}


class LazyCommands(MutableMapping[str, click.Command]):
    """The commands of the top-level group. `prepare` is applied to each one as it is loaded."""

    def __init__(self, prepare: Callable[[click.Command], None]) -> None:
        self._prepare = prepare
        self._commands: dict[str, click.Command | None] = {
            verb: None for verb in VERBS if " " not in verb
        }

    def __getitem__(self, name: str) -> click.Command:
        command = self._commands[name]
        if command is None:
            command = self._commands[name] = _load(name)
            self._prepare(command)
        return command

    def __setitem__(self, name: str, command: click.Command) -> None:
        self._commands[name] = command

    def __delitem__(self, name: str) -> None:
        del self._commands[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._commands)

    def __len__(self) -> int:
        return len(self._commands)


def _load(verb: str) -> click.Command:
    module, _, name = VERBS[verb].partition(":")
    command: click.Command = getattr(importlib.import_module(f"repl.cli.commands.{module}"), name)
    for inner in VERBS:
        group, _, word = inner.rpartition(" ")
        if group == verb:
            assert isinstance(command, click.Group), verb
            command.add_command(_load(inner), word)
    return command
