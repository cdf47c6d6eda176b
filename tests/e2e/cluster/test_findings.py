"""What real daemons say is wrong, and that the commands which they advise put it right."""

import json
import re
from dataclasses import replace

import pytest

from repl.messages.steps import Advice
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.listing import cluster_of, ctl, listed, wait_all_up, wait_listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow
KINDS = pytest.mark.parametrize("kind", ["catalogue", "files"])


def start(nodes, kind, **keys):
    """Start the nodes with r0 on alpha and beta. Return its primary and its secondary."""
    alpha, beta, *_ = nodes
    lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    if kind == "files":
        nodes.share(alpha, beta, VolumeSpec("r0", 4 * MIB, tuple(lines)))
    nodes.start()
    wait_all_up(nodes.all)
    if kind == "catalogue":
        settings = (line.replace(" = ", "=") for line in lines)
        ctl(alpha, "create", "r0", "4MiB", "--nodes", "alpha,beta", *settings)
    primary = wait_listed(alpha, "r0", lambda volume: volume["primary"])["primary"]
    return (alpha, beta) if primary == "alpha" else (beta, alpha)


def follow(node, advice):
    """Run each `replctl` command of the advice, apart from those for a volume of the files."""
    advice = advice.partition("for a volume of the files")[0]
    commands = re.findall(r"replctl (.+?)(?: &&|   |$)", advice)
    assert commands, advice
    for command in commands:
        ctl(node, *command.split())


def check(node, *arguments):
    return node.ctl("list", "--check", *arguments).returncode


@KINDS
@pytest.mark.parametrize(
    ("key", "code"),
    [("snapshot_before", "SCHEDULE_FAILED"), ("snapshot_after", "SNAPSHOT_PROGRAM_FAILED")],
)
def test_failing_schedule_is_a_finding_until_the_advice_is_followed(tmp_path, kind, key, code):
    program = tmp_path / "quiesce"
    program.write_text(f"#!/bin/sh\ntest -e {tmp_path}/repaired\n")
    program.chmod(0o755)
    with Nodes.make(3, cluster=(f'commands = "{tmp_path}"',)) as nodes:
        primary, _ = start(nodes, kind, **{key: [str(program)], "snapshots.daily": 2})
        gamma = nodes["gamma"]
        volume = primary.wait_volume(lambda v: v["health"]["cause"] == "schedule", "has a finding")
        assert [each["code"] for each in volume["findings"]] == [code]
        assert primary.ctl("status", "--check").returncode == 10
        advice = Advice.from_json(volume["findings"][0])
        step = str(advice)
        wait_listed(gamma, "r0", lambda each: each["next"] == str(advice.on(primary.name)))
        assert check(gamma) == check(gamma, "r0") == 10

        (tmp_path / "repaired").touch()
        follow(primary, step)
        primary.wait_volume(lambda v: not v["findings"], "has no finding")
        taken = ctl(primary, "snapshot", "list", "r0")["snapshots"]
        assert [each["kind"] for each in taken] == ["daily"]
        wait_for(lambda: check(gamma) == 0)


@KINDS
def test_dead_primary_is_not_listed_as_healthy_and_its_advice_names_no_table(kind):
    with Nodes.make(2) as nodes:
        primary, secondary = start(nodes, kind)
        wait_for(lambda: check(secondary) == 0)
        primary.kill()
        secondary.wait_volume(lambda v: v["health"]["level"] != "ok", "has lost its peer")
        volume = listed(secondary, "r0")
        assert volume["level"] != "ok" and not volume["in_sync"]
        secondary.wait_primary()
        assert listed(secondary, "r0")["primary"] == secondary.name
        volume = secondary.wait_volume(lambda v: v["peers"][0]["link_problem"], "knows why")
        assert "[peers." not in volume["next"]
        primary.start()
        wait_for(lambda: check(secondary) == 0)


@KINDS
def test_advice_turns_snapshots_on(kind):
    with Nodes.make(2) as nodes:
        primary, _ = start(nodes, kind, snapshot_size=0)
        wait_for(lambda: check(primary) == 0)
        advice = ctl(primary, "snapshot", "create", "r0", "s", exit_status=5)["error"]["next"]
        if kind == "catalogue":
            follow(primary, advice)
        for node in nodes if kind == "files" else ():
            assert "[volumes.r0]" in advice
            node.volumes = (replace(node.volumes[0], options=()),)
            node.write_config()
            ctl(node, "config", "reload")
        ctl(primary, "snapshot", "create", "r0", "s")


@KINDS
def test_advice_turns_digests_on(kind):
    with Nodes.make(2) as nodes:
        _, node = start(nodes, kind, digests=False)
        wait_for(lambda: check(node) == 0)
        advice = ctl(node, "verify", "r0", "--alone", exit_status=5)["error"]["next"]
        if kind == "files":
            line, advice = re.search(r"set (\w+ = \w+) in (.*)", advice).groups()
            node.volumes = (replace(node.volumes[0], options=(line,)),)
            node.write_config()
        follow(node, advice)
        node.wait_volume(lambda v: v.get("digests"), "keeps digests")


def test_volume_in_files_is_created_with_the_command_that_has_it_rebuilt():
    with Nodes.make(2) as nodes:
        nodes.introduce()
        nodes.start()
        wait_all_up(nodes.all)
        for node in nodes:
            notes = ctl(node, "volume", "create", "r0", "--size", "4MiB")["notes"]
        wait_listed(node, "r0", lambda volume: volume["level"] == "ok")
        follow(node, next(note for note in notes if "replctl import" in note))
        assert listed(node, "r0")["id"]


def test_list_judges_other_nodes_and_the_voters():
    with Nodes.make(2) as nodes:
        alpha, beta = nodes
        nodes.start()
        wait_all_up(nodes.all)
        wait_for(lambda: check(alpha) == 0)
        assert cluster_of(alpha)["nodes"][1]["version"] in alpha.ctl_ok("list")

        def findings():
            done = alpha.ctl("--json", "list", "--check")
            found = json.loads(done.stdout)["findings"]
            assert done.returncode == 10, found
            return found

        beta.write_config(beta.config_text() + "mistake\n")
        assert beta.ctl("config", "reload").returncode
        (finding,) = wait_for(findings)
        assert (finding["subject"], finding["code"]) == ("beta", "CONFIG_INVALID")
        beta.write_config()
        follow(beta, finding["next"])
        wait_for(lambda: check(alpha) == 0)

        nodes.voters.kill(0)
        # While the voters elect a leader, the list can be stale instead.
        wait_for(lambda: [each["cause"] for each in findings()] == ["voter-down"])
