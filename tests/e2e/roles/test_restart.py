"""A primary that is stopped with clients attached takes its role back at the next start."""

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.ledger_client import LedgerClient


def stop_under_load(pair, ledger):
    pair.start_in_sync(primary=pair.alpha)
    client = LedgerClient(ledger, pair.alpha.uri(), flush_every=20).start()
    client.wait_acknowledged(200)
    assert pair.alpha.stop() == 0
    client.join()
    assert_no_error_reached(client)


def test_restarted_primary_resumes_and_old_scripts_keep_working(small_pair, small_ledger):
    pair, alpha = small_pair, small_pair.alpha
    stop_under_load(pair, small_ledger)
    alpha.start()
    alpha.wait_primary()
    alpha.ctl_ok("wait", "r0", "--for", "promotable", "--timeout", "30")
    alpha.ctl_ok("promote", "r0")
    assert_promises_kept(pair, alpha, small_ledger)

    # Without clients a clean stop gives the role up.
    alpha.wait_volume(lambda volume: not volume["clients"], "has no clients")
    alpha.stop()
    alpha.start()
    pair.wait_in_sync()
    volume = alpha.volume()
    assert (volume["role"], volume["resume_pending"]) == ("secondary", False)
