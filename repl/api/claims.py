"""A volume's claim in Kubernetes, and which volumes may be bound to their claims again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from repl.api.orders import Reply
from repl.messages.errors import NoSuchThing, Refused

_WHAT = "No PersistentVolume is printed."


def claim_of(subject: Mapping[str, Any]) -> str:
    """Return NAMESPACE/NAME for a volume, a kept replica or a backup; "" if it has no claim."""
    return f"{pvc['namespace']}/{pvc['name']}" if (pvc := subject.get("pvc")) else ""


def claimed_volumes(cluster: Reply, names: tuple[str, ...]) -> list[Reply]:
    """Return the named volumes of a `ClusterList`, or all that have a claim. Raises ReplError."""
    if cluster["stale"]:
        why, advice = f"etcd: {cluster['stale']}", "replctl failover status"
        raise Refused(_WHAT, why, advice, code="CATALOGUE_UNAVAILABLE")
    volumes = {each["name"]: each for each in cluster["volumes"] if each["id"]}
    if any("pvc" not in each for each in volumes.values()):
        why, advice = "the running repld knows no claims", "run it on a node that is upgraded"
        raise Refused(_WHAT, why, advice, code="DAEMON_TOO_OLD")
    return _choose(volumes, names)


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
