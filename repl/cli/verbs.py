"""The table of `replctl`'s verbs. A verb's module is imported only when the verb is used."""

from __future__ import annotations

import importlib
from collections import UserDict
from collections.abc import Callable
from typing import Any

import click

#: Each verb, in the order of the reference, and its "MODULE:NAME" in `repl.cli.commands`.
#: A verb of two words joins the group that its first word names.
VERBS = {
    "status": "status:status",
    "list": "listing:list_",
    "create": "catalogue:create",
    "set": "catalogue:set_",
    "move": "catalogue:move",
    "delete": "delete:delete",
    "undelete": "delete:undelete",
    "persistent-volumes": "persistent_volumes:persistent_volumes",
    "import": "catalogue:import_",
    "node": "catalogue:node",
    "disk": "catalogue:disk",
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
    "snapshot": "snapshot:snapshot",
    "backup": "backup:backup",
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


class LazyCommands(UserDict[str, Any]):
    """The commands of the top-level group. `prepare` is applied to each one as it is loaded."""

    def __init__(self, prepare: Callable[[click.Command], None]) -> None:
        super().__init__({verb: None for verb in VERBS if " " not in verb})
        self._prepare = prepare

    def __getitem__(self, name: str) -> Any:
        if self.data[name] is None:
            self.data[name] = _load(name)
            self._prepare(self.data[name])
        return self.data[name]


def _load(verb: str) -> click.Command:
    module, _, name = VERBS[verb].partition(":")
    command: click.Command = getattr(importlib.import_module(f"repl.cli.commands.{module}"), name)
    for inner in VERBS:
        group, _, word = inner.rpartition(" ")
        if group == verb:
            assert isinstance(command, click.Group), verb
            command.add_command(_load(inner), word)
    return command
