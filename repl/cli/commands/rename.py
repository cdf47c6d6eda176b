"""`replctl rename`: giving a volume of the catalogue another name."""

from __future__ import annotations

from typing import Any

import click

from repl.api import cluster_commands as commands
from repl.api.orders import TIMEOUT_S, Reply, request
from repl.cli import parameters
from repl.cli.commands.catalogue import finish, order, waiting_options, where
from repl.cli.output import Session, pass_session
from repl.cluster.catalogue.model.reports import RENAME_LEVEL
from repl.messages.errors import Refused


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.argument("new_name", metavar="NEW", type=parameters.VOLUME)
@waiting_options(TIMEOUT_S)
@pass_session
def rename(session: Session, /, name: str, new_name: str, **waiting: Any) -> None:
    """Give VOL the name NEW. Its data, settings, snapshots and backups stay with it.

    VOL must not be in use, and all its replicas must be in sync. They restart, and no data is
    copied. Afterwards, change the name in your clients.
    """
    _require_upgraded_daemon(request(session.client, commands.ClusterList()), name)
    reply = order(session, commands.ClusterRename, name, **waiting, name=name, new_name=new_name)
    finish(session, reply, f"{name} is now {new_name}, {where(reply['entry'])}.")


def _require_upgraded_daemon(cluster: Reply, name: str) -> None:
    for node in cluster["nodes"]:
        if node["name"] == cluster["node"] and node.get("feature_level", 0) < RENAME_LEVEL:
            why = f"every node needs release 0.5, and the repld on {node['name']} is older"
            advice = "upgrade each node, and restart its repld"
            raise Refused(f"Cannot rename {name}.", why, advice, code="DAEMON_TOO_OLD")
