"""`replctl persistent-volumes`: the objects that give volumes back to their claims."""

from __future__ import annotations

import json

import click

from repl.api.claims import claimed_volumes
from repl.api.cluster_commands import ClusterList
from repl.api.orders import request
from repl.cli import parameters
from repl.cli.output import Session, pass_session, write_data
from repl.messages import pvc


@click.command("persistent-volumes")
@click.argument("names", metavar="[VOL]...", type=parameters.VOLUME, nargs=-1)
@click.option(
    "--reclaim",
    type=click.Choice(["Retain", "Delete"]),
    default="Retain",
    help="What the deletion of its claim does to a volume. By default Retain.",
)
@pass_session
def persistent_volumes(session: Session, names: tuple[str, ...], reclaim: str) -> None:
    """Print the PersistentVolumes that bind volumes to their claims in Kubernetes again.

    Pipe them into `kubectl create -f -`, before you create the claims. Without VOL, it prints one
    for each volume that has a claim.
    """
    cluster = request(session.client, ClusterList())
    chosen = claimed_volumes(cluster, names)
    items = [pvc.persistent_volume(each, reclaim) for each in chosen]
    write_data(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=2))
    if not names and (left := sum(1 for each in cluster["volumes"] if each["id"]) - len(chosen)):
        session.say(f"Volumes without a claim, which are left out: {left}.  replctl list --all")
