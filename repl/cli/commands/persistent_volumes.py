"""`replctl persistent-volumes`: the objects that give volumes back to their claims."""

from __future__ import annotations

import json
from collections import defaultdict

import click

from repl.api.cluster_commands import ClusterList
from repl.api.cluster_view import claim_of
from repl.cli import parameters
from repl.cli.commands.catalogue import Reply, request
from repl.cli.output import Session, pass_session, write_data
from repl.messages import pvc
from repl.messages.errors import NoSuchThing, Refused

_WHAT = "No PersistentVolume is printed."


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
    cluster = request(session, ClusterList())
    if cluster["stale"]:
        why, advice = f"etcd: {cluster['stale']}", "replctl failover status"
        raise Refused(_WHAT, why, advice, code="CATALOGUE_UNAVAILABLE")
    volumes = {each["name"]: each for each in cluster["volumes"] if each["id"]}
    if any("pvc" not in each for each in volumes.values()):
        why, advice = "the running repld knows no claims", "run it on a node that is upgraded"
        raise Refused(_WHAT, why, advice, code="DAEMON_TOO_OLD")
    chosen = _choose(volumes, names)
    items = [pvc.persistent_volume(each, reclaim) for each in chosen]
    write_data(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=2))
    if not names and (left := len(volumes) - len(chosen)):
        session.say(f"Volumes without a claim, which are left out: {left}.  replctl list --all")


def _choose(volumes: dict[str, Reply], names: tuple[str, ...]) -> list[Reply]:
    """Return the volumes to print, each with a claim of its own. Raises ReplError."""
    by_claim = defaultdict(list)
    for name in sorted(set(names) or (n for n, each in volumes.items() if each["pvc"])):
        if name not in volumes:
            raise NoSuchThing(_WHAT, f"the catalogue has no volume {name}", "replctl list")
        if not volumes[name]["pvc"]:
            raise _unclaimed(f"{name} has no claim", name)
        by_claim[claim_of(volumes[name])].append(name)
    if not by_claim:
        raise _unclaimed("no volume has a claim", "VOL")
    # Kubernetes would bind either of the two.
    if shared := [f"{key}: {', '.join(each)}" for key, each in by_claim.items() if each[1:]]:
        why = "\n".join(["several volumes have the same claim", *shared])
        advice = (
            "name the volumes to print; or take the claim from one:  replctl set VOL --claim ''"
        )
        raise Refused(_WHAT, why, advice, code="PVC_AMBIGUOUS")
    return [volumes[name] for (name,) in by_claim.values()]


def _unclaimed(why: str, name: str) -> Refused:
    return Refused(_WHAT, why, f"replctl set {name} --claim NAMESPACE/NAME", code="PVC_UNKNOWN")
