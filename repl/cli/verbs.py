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
    "clone": "images:clone",
    "export": "images:export",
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

#: The overview of `replctl --help`, by task. It has each verb once, and fits 50 lines.
TASKS = {
    "Look": {
        "list": "Show the cluster's nodes and volumes.",
        "status": "Show the volumes, and what to do next.",
        "events, wait": "Show what has happened, or wait for a state.",
        "explain, version": "Say what a code means, or which release runs.",
    },
    "Volumes": {
        "create, set, delete": "Make a volume, change its settings, or delete it.",
        "mount, umount": "Use its filesystem on this node.",
        "attach, detach": "Use it as a block device on this node.",
        "switch, services": "Change its primary, or stop and start its services.",
        "move, rename": "Move a replica to another node, or rename the volume.",
        "volume, import": "Grow or stop it, or take it into the catalogue.",
    },
    "Data": {
        "snapshot, backup": "Keep earlier states on the nodes, or in a store.",
        "clone, export": "Copy a volume, or write it to an image file.",
        "verify": "Compare the replicas, and name the damaged one.",
    },
    "Cluster": {
        "cluster": "Set it up, add or replace a machine, or renew keys.",
        "node, disk": "Drain or resume a node or a disk.",
        "failover": "Check, pause or resume automatic failover.",
        "config, tls": "Check or reload the files, or manage certificates.",
        "detach-all": "Let go of every volume before this node stops.",
    },
    "Recovery": {
        "undelete, undo": "Get back a deleted volume, or overwritten data.",
        "persistent-volumes": "Bind restored volumes to their claims in Kubernetes.",
        "guest": "Take the disks of a libvirt guest from a failed node.",
        "resync, splitbrain": "Steer a resync, or keep one of two diverged replicas.",
        "report, metadata": "Collect facts for a bug report.",
    },
    "Without etcd": {
        "promote, demote": "Make this node the primary, or a secondary.",
        "connect, disconnect": "Allow or end the connection to the peer.",
        "continue": "Let a frozen volume continue degraded.",
    },
}
#: Spellings that people try, and the command that each means. The help shows only the latter.
SPELLINGS = {
    ("grow",): ("volume", "grow"),
    ("volume", "list"): ("list",),
    ("volume", "delete"): ("delete",),
    ("node", "list"): ("list",),
    ("cluster", "status"): ("list",),
    ("backup", "umount"): ("snapshot", "umount"),
}


class Verbs(click.Group):
    """The top-level group, with `TASKS` as its help and with `SPELLINGS`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        for tried, meant in SPELLINGS.items():
            if tuple(args[: len(tried)]) == tried:
                return super().resolve_command(ctx, [*meant, *args[len(tried) :]])
        return super().resolve_command(ctx, args)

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
