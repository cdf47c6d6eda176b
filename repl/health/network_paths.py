"""The words and the finding for the network paths, which `replctl` and the web page share."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from repl.api.schema import ClusterStatus, NodeStatus, PathStatus
from repl.health.finding import DEGRADED, Finding, Findings, from_problem
from repl.health.remarks import listed
from repl.messages import units
from repl.messages.steps import Advice, Step

CODE: Final = "PATH_DOWN"
HEADS: Final = ("TO", "ADDRESS", "STATE", "USE")
_NAMES_MAX: Final = 3


def is_faulty(path: PathStatus) -> bool:
    return path["state"] == "down" or path["is_flapping"]


def cells(path: PathStatus) -> tuple[str, str, str, str]:
    """Return the cells under `HEADS`."""
    state = path["state"]
    if left_s := path["recovers_in_s"]:
        state += f" for another {units.describe_duration(max(1, round(left_s)))}"
    use = f"in use by {listed(path['volumes'], _NAMES_MAX)}" if path["volumes"] else "not in use"
    return path["peer"], path["address"], state, use


def line(path: PathStatus) -> str:
    peer, address, state, use = cells(path)
    return f"to {peer} at {address}: {state}, {use}"


def of_node(node: NodeStatus) -> Findings:
    """Yield one finding for all faulty paths, because a lost network takes many with it."""
    faulty = [each for each in node.get("paths", ()) if is_faulty(each)]
    if alike := [each for each in faulty if each["state"] == "down"] or faulty:
        yield Finding(DEGRADED, "path", _sentence(alike), _advice(alike[0]), code=CODE)


def _sentence(paths: Sequence[PathStatus]) -> str:
    ends = listed([f"{each['peer']} at {each['address']}" for each in paths], _NAMES_MAX)
    is_down = paths[0]["state"] == "down"
    if len(paths) == 1:
        what = f"the path to {ends} {'is down' if is_down else 'has failed repeatedly'}"
    else:
        what = f"the paths to {ends} {'are down' if is_down else 'have failed repeatedly'}"
    return f"{what}: {paths[0]['why']}"


def _advice(path: PathStatus) -> Advice:
    host = shlex.quote(path["address"].rpartition(":")[0].strip("[]"))
    if size := path["ping_bytes"]:
        words = "give both nodes and the switches the same MTU, and test it"
        return Advice(Step(words, f"ping -c 3 -M do -s {size} {host}"))
    return Advice(Step("check that network's cables, switch and firewall", f"ping -c 3 {host}"))


def of_cluster(cluster: ClusterStatus) -> Findings:
    """Yield one finding for all nodes, because both ends of a dead path report it."""
    problems = {
        node["name"]: problem
        for node in cluster["nodes"]
        if node["up"] and node.get("is_confirmed", True)
        if (problem := node.get("problem")) and problem["code"] == CODE
    }
    if not problems:
        return
    first, *others = problems
    finding = from_problem(DEGRADED, "path", problems[first])
    sentence = finding.sentence
    if others:
        verb = "reports" if len(others) == 1 else "report"
        sentence += f"; {listed(others, _NAMES_MAX)} also {verb} a faulty path"
    yield replace(finding, sentence=sentence, steps=finding.advice.on(first), subject=first)
