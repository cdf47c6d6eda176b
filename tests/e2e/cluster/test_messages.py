"""What real daemons tell of an outage, of a cluster that is not complete, and of a long copy."""

import json
import time

import pytest

from repl.api.progress_file import ProgressFile
from repl.messages.steps import Advice, Step
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import cluster_of, code_of, ctl, listed, wait_all_up, wait_listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def test_node_that_dies_is_one_message_and_the_json_keeps_each_finding():
    with Nodes.make(2) as nodes:
        alpha, beta = nodes
        nodes.start()
        wait_all_up(nodes.all)
        for name in ("db", "web"):
            ctl(alpha, "create", name, "4MiB")
        alive_s = time.time() - 60
        alpha.kill()

        def folded():
            cluster = cluster_of(beta)
            assert not cluster["nodes"][0]["up"] and len(cluster["messages"]) == 1, cluster
            return cluster

        cluster = wait_for(folded, deadline_s=60)
        (message,) = cluster["messages"]
        assert (message["machines"], message["volumes"]) == (["alpha"], ["db", "web"])
        assert [each["subject"] for each in cluster["findings"]] == ["db", "web", "alpha"]
        assert cluster["nodes"][0]["down_since_s"] > alive_s
        text = beta.ctl_ok("list")
        print(text, beta.ctl_ok("list", "db"), beta.ctl_ok("status"), sep="\n")
        assert text.count("Next") == 1 and message["next"] in text
        assert beta.ctl("list", "--check").returncode == 10


def advice_in(value):
    """Yield each object of a JSON value that gives advice."""
    if isinstance(value, dict):
        if value.get("next"):
            yield value
        value = list(value.values())
    for each in value if isinstance(value, list) else ():
        yield from advice_in(each)


def test_all_advice_of_an_outage_has_the_steps_of_its_text():
    with Nodes.make(3) as nodes:
        alpha, beta, gamma = nodes
        nodes.start()
        wait_all_up(nodes.all)
        assert "alpha" in ctl(alpha, "create", "db", "4MiB")["entry"]["nodes"]
        alpha.kill()
        wait_for(lambda: not cluster_of(gamma)["nodes"][0]["up"], deadline_s=60)
        commands = (
            ["list"],
            ["status"],
            ["status", "db"],
            ["failover", "status"],
            ["verify", "db"],
        )
        outputs = [node.ctl("--json", *each).stdout for node in (beta, gamma) for each in commands]
        found = [each for text in outputs for each in advice_in(json.loads(text))]
        assert len(found) > len(commands)
        for each in found:
            assert str(Advice(*(Step(**step) for step in each["next_steps"]))) == each["next"]


def test_first_node_lists_itself_before_etcd_has_a_majority():
    with Nodes.make(2) as nodes:
        alpha, _beta = nodes
        for index in (1, 2):
            nodes.voters.kill(index)
        alpha.start()
        cluster = cluster_of(alpha)
        assert cluster["stale"]
        assert [(each["name"], each["up"]) for each in cluster["nodes"]] == [("alpha", True)]
        text = alpha.ctl_ok("list")
        print(text)
        assert "witness" not in text and "replctl cluster join" in text


def test_mount_without_a_filesystem_leaves_no_volume(tmp_path):
    with Nodes.make(2) as nodes:
        alpha, _beta = nodes
        nodes.start()
        wait_all_up(nodes.all)
        assert code_of(alpha, "create", "db", "4MiB", f"--mount={tmp_path}/db") == "UNFORMATTED"
        assert not listed(alpha)


def test_copy_of_a_snapshot_shows_its_percentage():
    with Nodes.make(2) as nodes:
        alpha, beta = nodes
        nodes.start()
        wait_all_up(nodes.all)
        ctl(alpha, "create", "db", "256MiB")
        steps.write(alpha, *((at * MIB, MIB) for at in range(256)), volume="db")
        ctl(alpha, "snapshot", "create", "db", "then")
        ctl(alpha, "create", "new", "--from=db@then", "--background")
        wait_listed(alpha, "new", lambda each: each["is_creating"] and each["percent"])
        wait_listed(beta, "new", lambda each: not each["is_creating"])
        assert ProgressFile(alpha.control.parent, "new").read() is None
