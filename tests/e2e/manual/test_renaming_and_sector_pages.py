"""The manual's sections on renaming and on unreadable sectors, run on a pair of real daemons."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

from tests.e2e.disks.test_disk_errors import Faulty, faulty
from tests.e2e.judging import sent_in_resyncs
from tests.e2e.readme_blocks import Step, steps_in
from tests.e2e.replication.test_undo import write
from tests.support import libnbd
from tests.support.cache_modes import cache_mode, default_cache_only  # noqa: F401 (a fixture)
from tests.support.daemon import COMMAND_DEADLINE_S, MIB, ROOT
from tests.support.pair import Pair

__all__ = ["faulty"]


def follow(steps: list[Step], pair: Pair) -> None:
    """Run a page's commands line by line. The test itself stands in for systemd."""
    for step in steps:
        node = pair.alpha if step.node == "alpha" else pair.beta
        program = shlex.join([sys.executable, "-m", "repl.cli.main", "--socket", str(node.control)])
        for line in step.text.splitlines():
            if line.startswith("systemctl stop"):
                assert node.stop() == 0
            elif line.startswith("systemctl start"):
                node.start()
            else:
                script = f'replctl() {{ {program} "$@"; }}\n{line}'
                script = script.replace("/etc/repl/repld.toml", str(node.config_path))
                command = ["bash", "-euo", "pipefail", "-c", script]
                subprocess.run(command, cwd=ROOT, timeout=COMMAND_DEADLINE_S, check=True)


@pytest.mark.slow
@pytest.mark.covers("field/renamed-node", "drbd/rename")
@default_cache_only
def test_renaming_copies_nothing(small_pair: Pair) -> None:
    pair = small_pair
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, 0, 8 * MIB)
    pair.alpha.ctl_ok("demote", "r0", "--drop-clients")
    follow(steps_in("docs/reference/details/without-etcd.md", "Rename a node"), pair)
    for node in (pair.beta, pair.alpha):
        text = node.config_path.read_text()
        node.config_path.write_text(text.replace("[volumes.r0]", "[volumes.data]"))
        node.ctl_ok("config", "reload")
    pair.wait_in_sync("data")
    peer = pair.alpha.peer_of("data")
    assert (peer["name"], peer["last_handshake"]["rule"]) == ("gamma", "equal")
    events = pair.alpha.ctl_ok("--json", "events")
    assert "PEER_RENAMED" in events and "VOLUME_RENAMED" in events
    assert "RESYNC_STARTED" not in events
    pair.beta.promote("data")
    pair.assert_copies_equal()


@pytest.mark.slow
@default_cache_only
def test_renamed_peer_gets_only_the_writes_that_it_missed(small_pair: Pair) -> None:
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    pair.start_in_sync(primary=alpha)
    write(alpha, 0, 8 * MIB)
    beta.stop()
    write(alpha, MIB, 8192)
    alpha.stop()
    beta.name, alpha.peer = "aleph", ("aleph", beta.peer_port)
    for node in pair.nodes:
        node.write_config()
    pair.start_in_sync()
    assert alpha.peer_of()["last_handshake"]["rule"] == "ancestor"
    assert sent_in_resyncs(alpha) < MIB
    pair.assert_copies_equal()


@pytest.mark.slow
def test_verify_repairs_the_sectors_that_no_client_has_read(faulty: Faulty) -> None:
    pair, disk = faulty
    pair.alpha.promote()
    write(pair.alpha, 0, 4 * MIB)
    for offset in (0, 3 * MIB):
        disk.spoil(range(offset, offset + 512))
    handle = libnbd.load().NBD()
    handle.connect_uri(pair.alpha.uri())
    handle.pread(512, 0)
    assert disk.bad_sectors == 1
    follow(steps_in("docs/operations/verify.md", "Unreadable sectors"), pair)
    assert disk.bad_sectors == 0
    pair.assert_copies_equal()
