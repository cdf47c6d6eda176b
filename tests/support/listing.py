"""Commands on a cluster's catalogue, waits for what `replctl list` shows, and a judge of it all."""

import json
import os

from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.status import is_in_charge
from repl.messages.errors import ReplError
from tests.support.daemon import wait_for
from tests.support.ledger_client import judge_over_nbd
from tests.support.patience import PATIENCE

DEADLINE_S = 120 * PATIENCE


def ctl(node, *arguments, exit_status=0):
    done = node.ctl("--json", *arguments, deadline_s=DEADLINE_S)
    assert done.returncode == exit_status, done.stdout + done.stderr
    return json.loads(done.stdout)


def error_of(node, *arguments):
    done = node.ctl("--json", *arguments, deadline_s=DEADLINE_S)
    assert done.returncode, done.stdout
    return json.loads(done.stdout)["error"]


def code_of(node, *arguments):
    return error_of(node, *arguments)["code"]


def follow(nodes, advice, number=1):
    """Run one command of an advice, on the node that it names, or else on any that runs."""
    words = advice.split("replctl ")[number - 1]
    named = [node for node in nodes if words.endswith(f"on {node.name}:  ")]
    named += [node for node in nodes if advice.startswith(f"on {node.name}:")]
    command = advice.split("replctl ")[number].partition("   ")[0].removesuffix(" && ")
    return ctl(next(iter(named or (n for n in nodes if n.process))), *command.split())


def cluster_of(node):
    try:
        return Client(str(node.control)).run(ClusterList())
    except ReplError as error:
        raise AssertionError(error) from error


def listed(node, name=None):
    volumes = {each["name"]: each for each in cluster_of(node)["volumes"]}
    return volumes if name is None else volumes.get(name)


def kept_by(node, name=None):
    """Return the rows of `list --deleted`."""
    return [each for each in cluster_of(node).get("deleted", ()) if name in (None, each["name"])]


def files_on(node, asked=None):
    """Return a node's backings, without those that its wastebasket will erase by itself."""
    # By name, because a node in a namespace has other paths than the test.
    rows = (each for each in kept_by(asked or node) if each["node"] == node.name)
    spare = {os.path.basename(each["backing"]) for each in rows if not each["why"]}
    return sorted(path for path in node.backings.glob("[!.]*") if path.name not in spare)


def wait_listed(node, name, condition, deadline_s=60):
    def seen():
        each = listed(node, name)
        assert each and condition(each), each
        return each

    return wait_for(seen, what=name, deadline_s=deadline_s)


def is_healthy(volume):
    return volume["in_sync"] and volume["primary"] and not (volume["move"] or volume["is_creating"])


def wait_healthy(node, name, deadline_s=60):
    return wait_listed(node, name, is_healthy, deadline_s)


def wait_all_up(nodes):
    """Wait until each of these nodes lists them all as up, and with room."""

    def has_all(node):
        found = cluster_of(node)["nodes"]
        ready = {each["name"] for each in found if each["up"] and each["room_bytes"]}
        return ready >= {each.name for each in nodes}

    wait_for(lambda: all(map(has_all, nodes)), what="all nodes are listed")


def _file_of(volume, node):
    """Return a pattern for the name of a replica's backing, which a rename does not change."""
    backing = volume.get("backings", {}).get(node)
    return os.path.basename(backing) if backing else f"{volume['name']}.*"


def forget_dropouts(nodes):
    """Do what an operator does after a repair. A node that a test keeps killing is unstable."""
    for node in nodes:
        for volume in node.status()["volumes"]:
            if volume.get("dropouts"):
                ctl(node, "connect", volume["name"])


def judge_cluster(nodes, ledgers):
    """Wait until the cluster is at rest with exactly these volumes, and judge every replica.

    `ledgers` is by volume. No client may be writing. Returns the listed volumes.
    """
    by_name = {node.name: node for node in nodes}

    def at_rest():
        forget_dropouts(nodes)
        volumes = listed(nodes[0])
        assert volumes.keys() == ledgers.keys(), volumes
        for name, each in volumes.items():
            assert is_healthy(each) and each["level"] == "ok", each
            own = by_name[each["primary"]].volume(name)
            assert is_in_charge(own) and own["health"]["level"] == "ok", own["health"]
        for node in nodes:
            files = sorted(path.name.partition(".")[0] for path in files_on(node, nodes[0]))
            here = (each for each in volumes.values() if node.name in each["nodes"])
            placed = sorted(_file_of(each, node.name).partition(".")[0] for each in here)
            assert files == placed, (node.name, files, placed, node.status()["cluster"])
        return (volumes,)

    (volumes,) = wait_for(at_rest, what="the cluster is at rest", deadline_s=DEADLINE_S)
    for name, each in volumes.items():
        judge_over_nbd(ledgers[name], by_name[each["primary"]].uri(name))
        for node in each["nodes"]:
            files = files_on(by_name[node], nodes[0])
            ledgers[name].judge_file(next(it for it in files if it.match(_file_of(each, node))))
    for node in nodes:
        assert "Traceback" not in node.log_text(), node.log_text()
    return volumes
