"""A package is upgraded under a running daemon: its next worker is of today's code."""

import sys

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import ROOT, VolumeSpec
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, is_running, released_tree

SIZE_BYTES = 16 << 20
WORKER = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-P", "-m", "repl.node.worker"]
SUPERVISOR = f"from repl.node.main import main; raise SystemExit(main(worker_command={WORKER}))"


@pytest.mark.slow
def test_released_supervisor_commands_todays_worker():
    ledger = Ledger(SIZE_BYTES // 4096, seed=7, block_bytes=4096)
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        alpha, beta = pair.nodes
        alpha.root = released_tree(RELEASE_0_2)
        command = [sys.executable, "-c", SUPERVISOR, "--config", str(alpha.config_path)]
        alpha.repld_command = lambda: command
        pair.start_in_sync(primary=beta)
        assert not is_running(alpha, RELEASE_0_2)
        alpha.ctl_ok("switch", "r0")
        with LedgerClient(ledger, alpha.uri(), seed=1, flush_every=20) as client:
            client.wait_acknowledged(200)
            alpha.ctl_ok("disconnect", "r0")
            client.wait_acknowledged(200)
            alpha.ctl_ok("connect", "r0")
        assert_no_error_reached(client)
        assert_promises_kept(pair, alpha, ledger)
        alpha.ctl_ok("verify", "r0")
        alpha.ctl_ok("undo", "list", "r0")
        alpha.ctl_ok("config", "reload")
        alpha.ctl_ok("demote", "r0")
        alpha.promote()
        assert "Traceback" not in alpha.log_text()
