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
    "top": "top:top",
    "create": "catalogue:create",
    "clone": "images:clone",
    "export": "images:export",
    "get": "get:get",
    "set": "catalogue:set_",
    "move": "catalogue:move",
    "rename": "rename:rename",
    "delete": "delete:delete",
    "undelete": "delete:undelete",
    "persistent-volumes": "persistent_volumes:persistent_volumes",
    "guest": "guest:guest",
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
    "volume restart": "restart:restart",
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
    "help": "help:help_",
}

#: The overview of `replctl --help`, the daily commands first. It has each verb once, and fits 50
#: lines. `grow` is one of `SPELLINGS`.
TASKS = {
    "Every day": {
        "list, status, top": "Show the cluster, what to do next, or the load.",
        "create, delete": "Make a volume, or delete it.",
        "grow, rename": "Make it larger, or give it another name.",
        "get, set": "Show its settings, or change them.",
        "mount, umount": "Use its filesystem on this node.",
        "attach, detach": "Use it as a block device on this node.",
        "snapshot, backup": "Take snapshots, or back up to a store.",
        "clone, export": "Copy it, or write it to an image file.",
        "switch, services": "Change its primary, or stop and start its services.",
    },
    "Look closer": {
        "events, wait": "Show what has happened, or wait for a state.",
        "verify": "Compare the replicas, and name the damaged one.",
        "explain": "Say what a code or a setting means.",
        "help, version": "Show a command's help, or which release runs.",
    },
    "Cluster": {
        "cluster": "Set it up, add or replace a machine, or renew keys.",
        "node, disk": "Drain or resume a node or a disk.",
        "move": "Move a replica to another node.",
        "volume, import": "Stop or restart a volume, or import its definition.",
        "failover": "Check, pause or resume automatic failover.",
        "config, tls": "Check or reload the files, or manage certificates.",
        "detach-all": "Unmount and detach all volumes before a shutdown.",
    },
    "Recovery": {
        "undelete, undo": "Get back a deleted volume, or overwritten data.",
        "persistent-volumes": "Bind restored volumes to their claims in Kubernetes.",
        "guest": "Take over a libvirt guest's disks, or renew its token.",
        "resync, splitbrain": "Control a resync, or resolve a split-brain.",
        "report, metadata": "Collect facts for a bug report.",
    },
    "Without etcd": {
        "promote, demote": "Make this node the primary, or a secondary.",
        "connect, disconnect": "Allow or end the connection to the peer.",
        "continue": "Let a frozen volume continue degraded.",
    },
}
#: Spellings that people try, and the command that each runs. `repl.cli.guesses` has the words for
#: which a command is only suggested.
SPELLINGS = {
    ("ls",): ("list",),
    ("volumes",): ("list",),
    ("nodes",): ("list",),
    ("snapshots",): ("snapshot", "list"),
    ("grow",): ("volume", "grow"),
    ("restart",): ("volume", "restart"),
    ("resize",): ("volume", "grow"),
    ("unmount",): ("umount",),
    ("volume", "list"): ("list",),
    ("volume", "ls"): ("list",),
    ("volume", "status"): ("status",),
    ("volume", "get"): ("get",),
    ("volume", "set"): ("set",),
    ("volume", "resize"): ("volume", "grow"),
    ("volume", "rename"): ("rename",),
    ("volume", "clone"): ("clone",),
    ("volume", "export"): ("export",),
    ("volume", "delete"): ("delete",),
    ("node", "list"): ("list",),
    ("node", "ls"): ("list",),
    ("disk", "list"): ("list",),
    ("cluster", "list"): ("list",),
    ("cluster", "status"): ("list",),
    ("snapshot", "ls"): ("snapshot", "list"),
    ("backup", "ls"): ("backup", "list"),
    ("backup", "umount"): ("snapshot", "umount"),
}


def respelled(words: list[str]) -> list[str]:
    """Return a command line with the command's own name in place of one of `SPELLINGS`."""
    for tried, meant in SPELLINGS.items():
        if tuple(words[: len(tried)]) == tried:
            return [*meant, *words[len(tried) :]]
    return list(words)


class Verbs(click.Group):
    """The top-level group, with `TASKS` as its help and with `SPELLINGS`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        return super().resolve_command(ctx, respelled(args))

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Put the commands before the global options, which few readers look for."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(len(verbs) for rows in TASKS.values() for verbs in rows)
        formatter.write_paragraph()
        for task, rows in TASKS.items():
            formatter.write_heading(task)
            with formatter.indentation():
                formatter.write_dl([(verbs.ljust(width), text) for verbs, text in rows.items()])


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
