"""A shorter peer timeout waits until the peer had time to answer the more frequent pings."""

from unittest.mock import Mock

from repl.config.settings import TimeoutSettings
from repl.node.worker.live_timeouts import LiveTimeouts
from repl.node.worker_settings import WorkerSettings, WorkerVolume


def settings(peer_timeout_s, ping_interval_s):
    timeouts = TimeoutSettings(peer_timeout_s=peer_timeout_s, ping_interval_s=ping_interval_s)
    return WorkerSettings("alpha", WorkerVolume("r0", 1 << 20, "/r0"), "/", timeouts=timeouts)


def test_a_longer_timeout_applies_at_once_and_a_shorter_one_after_its_length():
    loop, applied = Mock(), []
    live = LiveTimeouts(loop, settings(60, 30), applied.append)
    live.reconfigure(settings(2, 1))
    delay_s, take, timeouts = loop.call_later.call_args.args
    assert delay_s == 2
    take(timeouts)
    live.reconfigure(settings(1, 1))
    loop.call_later.return_value.cancel.reset_mock()
    live.reconfigure(settings(9, 1))
    loop.call_later.return_value.cancel.assert_called_once()
    assert [each.peer_timeout_s for each in applied] == [60, 2, 2, 9]
    assert {each.ping_interval_s for each in applied} == {1}
