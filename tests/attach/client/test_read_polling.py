"""How much the relay polls for replies, on a clock of the test's own."""

import pytest

from repl.attach.client.read_polling import PAUSE_READS_MAX, WINDOW_S, ReadPolling

STEP_S = 20e-6


class Scene:
    def __init__(self):
        self.now_s = self.reply_s = 0.0
        self.yield_s = STEP_S
        self.polling = ReadPolling(self.poll, lambda: self.now_s, self.give_way)

    def poll(self, _timeout):
        return [(3, 1)] if self.now_s >= self.reply_s else []

    def give_way(self):
        self.now_s += self.yield_s

    def caught(self, reads, latency_s):
        """Return how many of the replies the polling has found."""
        count = 0
        for _ in range(reads):
            self.reply_s = self.now_s + latency_s
            count += len(self.polling.after_read())
        return count


def test_one_slow_reply_costs_one_window_and_a_short_pause():
    scene = Scene()
    assert scene.caught(1, 60.0) == 0
    assert scene.now_s < WINDOW_S + 2 * STEP_S
    assert scene.caught(100, 100e-6) == 99


@pytest.mark.parametrize(
    ("latency_s", "yield_s"), [(2e-3, STEP_S), (100e-6, 3e-3)], ids=["slow disk", "busy processor"]
)
def test_polling_that_does_not_pay_nearly_stops_and_resumes_later(latency_s, yield_s):
    scene = Scene()
    scene.yield_s = yield_s
    scene.caught(10_000, latency_s)
    assert scene.now_s / 10_000 < 5e-6
    scene.yield_s = STEP_S
    assert scene.caught(PAUSE_READS_MAX + 100, 100e-6) >= 100
    scene.caught(1, 60.0)
    assert scene.caught(100, 100e-6) == 99
