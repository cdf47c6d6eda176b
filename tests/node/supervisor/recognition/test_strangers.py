"""A node's sightings of machines that have a node's identity."""

from repl.node.supervisor.recognition.strangers import SHOWN_S, STRANGERS_MAX, Strangers


class Sightings:
    def __init__(self):
        self.now_s = 0.0
        self.events = []
        self.strangers = Strangers(self._emit, lambda: self.now_s)

    def _emit(self, code, _text, **fields):
        self.events.append((code, fields))


def test_a_stranger_that_keeps_calling_causes_one_event():
    seen = Sightings()
    for _ in range(5):
        seen.strangers.on_seen("alpha", "10.0.0.9")
        seen.now_s += SHOWN_S / 2
    assert seen.events == [("STRANGER", {"node": "alpha", "address": "10.0.0.9"})]


def test_a_stranger_that_has_gone_leaves_the_status():
    seen = Sightings()
    seen.strangers.on_seen("alpha", "10.0.0.9")
    assert [each["code"] for each in seen.strangers.problems()] == ["STRANGER"]
    seen.now_s += SHOWN_S
    assert seen.strangers.problems() == []


def test_a_flood_of_strangers_is_bounded():
    seen = Sightings()
    for number in range(200):
        seen.strangers.on_seen("alpha", f"10.0.0.{number}")
    assert len(seen.strangers.problems()) == len(seen.events) == STRANGERS_MAX
