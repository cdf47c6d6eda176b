"""A sample disturbs no idle worker, and the nodes' samples are joined by volume."""

import asyncio
from types import SimpleNamespace

import pytest

from repl.node.supervisor.commands.activity import merged
from repl.node.supervisor.workers import sampling
from tests.api.test_load import counting, replica, volume


class Worker:
    def __init__(self, clients, is_resting):
        self._status = counting() | {"clients": clients}
        self.rest = SimpleNamespace(is_resting=is_resting)
        self.was_asked = False

    def last_volume(self):
        return self._status

    async def ask_volume(self):
        self.was_asked = True
        return self._status


@pytest.mark.parametrize(
    ("clients", "is_resting", "is_asked"), [(1, False, True), (0, False, False), (1, True, False)]
)
def test_only_a_worker_in_use_is_asked(clients, is_resting, is_asked):
    worker = Worker(clients, is_resting)
    asyncio.run(sampling.sample_here("alpha", [(worker, 0)]))
    assert worker.was_asked == is_asked


def test_the_clock_of_an_idle_worker_goes_on():
    (found,) = asyncio.run(sampling.sample_here("alpha", [(Worker(0, True), 0)]))
    assert found["replicas"][0]["counters"]["clock_s"] > counting()["latency"]["clock_s"]


def problem(node):
    return {"node": node, "code": "NODE_SILENT", "why": "", "next": ""}


def test_the_replicas_of_a_volume_are_joined():
    answers = [[volume(replica(one, 1, 0), unanswered=other)] for one, other in ("ab", "ba")]
    assert merged("a", answers, [])["volumes"] == [volume(replica("a", 1, 0), replica("b", 1, 0))]


def test_a_volume_whose_nodes_are_all_silent_is_listed():
    known = [volume(unanswered="bc")]
    assert merged("a", [[], problem("b"), problem("c")], known)["volumes"] == known


def test_volumes_of_one_name_in_the_files_of_two_pairs_stay_apart():
    answers = [[sampling.of_volume(counting(), node)] for node in ("alpha", "gamma")]
    assert len(merged("alpha", answers, [])["volumes"]) == 2
