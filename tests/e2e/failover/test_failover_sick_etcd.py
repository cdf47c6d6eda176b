"""An etcd that runs but would grant no claim: a disk hangs, it is full, or it wants a login."""

import json
import os
import re
import subprocess
import tarfile

import pytest

from tests.e2e.failover_checks import events, failover_status
from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import wait_for
from tests.support.etcd import ETCD, Voters, enabling_authentication, wait_ready
from tests.support.ledger_client import LedgerClient
from tests.support.own_filesystem import OwnFilesystem
from tests.support.small_disk import needs_loop

pytestmark = pytest.mark.slow

LEASE_S = 2
PASSWORD = "correct-horse-battery"


def blocker(node, code):
    """Wait until the node itself reports the blocker, and return it."""

    def found():
        blockers = node.volume()["failover"]["blockers"]
        return next((b for b in blockers if (b["code"], b["node"]) == (code, node.name)), None)

    return wait_for(found, deadline_s=60, what=f"{node.name} reports {code}")


def follow(advice):
    """Run the commands of an advice as they are printed."""
    commands = re.findall(r":  ((?:export|etcdctl) .+?)(?:   |$)", advice)
    assert commands, advice
    path = f"{ETCD.parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-ec", "\n".join(commands)], check=True, env={"PATH": path})


@needs_loop
def test_voter_whose_disk_hangs_is_named_until_it_has_caught_up(small_pair):
    voters = Voters(small_pair.folder)
    disk = small_pair.mounts.enter_context(OwnFilesystem.make(voters.folder / "v2", 256 << 20))
    disk.mount.chmod(0o700)
    try:
        voters.start()
        voters.serve(small_pair, LEASE_S)
        small_pair.start()
        wait_ready(small_pair)
        disk.freeze()
        for node in small_pair.nodes:
            assert voters.endpoints[2] in blocker(node, "VOTER_BEHIND")["why"]
            assert failover_status(node)[0] == 10
        disk.thaw()
        wait_ready(small_pair)
    finally:
        disk.thaw()
        voters.kill()
    assert "ARBITER_RESTORED" not in events(small_pair.alpha) + events(small_pair.beta)


def test_full_etcd_is_announced_and_named_and_the_advice_ends_the_freeze(
    small_pair, small_ledger, monkeypatch
):
    def put():
        return voters.etcdctl("put", "other", "x" * 100_000, check=False)

    def is_warned():
        status = primary.status()
        if voters.database_bytes() < 0.85 * (8 << 20):
            put()
        return any(voter["warning"] for voter in status["voters"]) and status

    monkeypatch.setenv("ETCD_QUOTA_BACKEND_BYTES", str(8 << 20))
    voters = small_pair.mounts.enter_context(Voters.make())
    voters.serve(small_pair, LEASE_S)
    small_pair.start()
    primary = wait_ready(small_pair)
    secondary = small_pair.other(primary)

    assert wait_for(is_warned, deadline_s=90)["health"]["level"] == "degraded"
    assert "VOTER_FILLING" in events(primary) and "etcdctl" in primary.ctl("status").stdout
    wait_for(lambda: not put(), deadline_s=60, what="etcd is full")
    assert "compact" in blocker(primary, "VOTER_ALARM")["next"]

    with LedgerClient(small_ledger, primary.uri()) as client:
        client.wait_acknowledged(20)
        secondary.kill()
        frozen = primary.wait_volume(
            lambda v: v["alone"] and "etcdctl compact" in v["next"], "names the remedy"
        )
        assert frozen["health"]["level"] == "critical"
        follow(frozen["next"])
        primary.wait_volume(lambda v: v["health"]["level"] == "degraded", "continues")
        client.wait_acknowledged(20)
    assert_no_error_reached(client)
    secondary.start()
    wait_ready(small_pair)
    assert_promises_kept(small_pair, primary, small_ledger)
    wait_for(lambda: primary.status()["health"]["level"] == "ok")
    assert "ARBITER_RESTORED" not in events(primary)


def test_nodes_log_in_to_fail_over_and_never_show_the_password(small_pair):
    voters = small_pair.mounts.enter_context(Voters.make())
    file = small_pair.folder / "etcd-password"
    file.write_text(f"{PASSWORD}-old\n")
    for node in small_pair.nodes:
        node.failover = (*voters.options(LEASE_S), 'user = "repl"', f'password_file = "{file}"')
        node.write_config()
    small_pair.start()
    wait_ready(small_pair)

    for command in enabling_authentication(PASSWORD):
        voters.etcdctl(*command)
    for node in small_pair.nodes:
        wait_for(lambda n=node: "password_file" in blocker(n, "ARBITER_UNREACHABLE")["next"])
    shown = [json.dumps(node.status()) for node in small_pair.nodes]
    file.write_text(f"{PASSWORD}\n")
    for node in small_pair.nodes:
        shown.append(node.ctl_ok("config", "reload"))
    wait_ready(small_pair)
    voters.kill()  # a restart may void the tokens
    voters.start()
    primary = wait_ready(small_pair)
    secondary = small_pair.other(primary)
    primary.kill()
    secondary.wait_primary()

    report = small_pair.folder / "report.tgz"
    secondary.ctl_ok("report", str(report), "--log", str(secondary.log_path))
    with tarfile.open(report) as archive:
        shown += [archive.extractfile(each).read().decode() for each in archive if each.isfile()]
    shown += [node.log_text() for node in small_pair.nodes]
    assert not any(PASSWORD in text for text in shown)
    assert "ARBITER_RESTORED" not in events(secondary)
