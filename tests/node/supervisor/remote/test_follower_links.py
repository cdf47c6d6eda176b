"""When the link between a secondary and its follower is tested, and what a failure reports."""

import asyncio

import pytest

from repl.messages.errors import Refused
from repl.node.supervisor.remote.follower_links import LOOK_S, TEST_PAUSE_S, FollowerLinks
from tests.api import three


class Scene:
    """One node's volumes, and a link from beta to gamma that has `problem`."""

    def __init__(self, node, *volumes):
        self.volumes = list(volumes)
        self.problem = ""
        self.is_secondary_down = False
        self.calls = []
        self.now_s = 100.0
        self.links = FollowerLinks(node, lambda: self.volumes, self._run_on)

    async def _run_on(self, node, command):
        self.calls.append((node, command.node))
        if self.is_secondary_down:
            raise Refused("Cannot reach beta.", code="NODE_UNREACHABLE")
        return {"problem": self.problem}

    def run(self, duration_s):
        for _ in range(round(duration_s / LOOK_S)):
            asyncio.run(self.links.look(self.now_s))
            self.now_s += LOOK_S

    def blockers(self):
        return [(each["node"], each["code"]) for each in self.links.blockers(self.volumes[0])]


@pytest.mark.parametrize(("node", "status"), [("alpha", three.primary), ("beta", three.secondary)])
def test_both_members_report_a_cut_link_until_it_works_again(node, status):
    scene = Scene(node, status())
    scene.problem = "no route to host"
    scene.run(2 * LOOK_S)
    assert scene.blockers() == [("beta", "FOLLOWER_UNREACHABLE")]
    scene.problem = ""
    scene.run(LOOK_S)
    assert scene.blockers() == []


def test_a_switch_is_refused_at_the_first_failure():
    scene = Scene("alpha", three.primary())
    asyncio.run(scene.links.require_working(scene.volumes[0]))
    scene.problem = "no route to host"
    with pytest.raises(Refused) as raised:
        asyncio.run(scene.links.require_working(scene.volumes[0]))
    assert raised.value.code == "FOLLOWER_UNREACHABLE"


def test_one_failure_is_no_blocker():
    scene = Scene("beta", three.secondary())
    scene.problem = "no answer"
    scene.run(LOOK_S)
    assert scene.blockers() == []


def test_many_volumes_share_one_rare_test():
    scene = Scene("alpha", *(three.primary() for _ in range(50)))
    scene.run(2 * TEST_PAUSE_S)
    assert scene.calls == [("beta", "gamma")] * 2


def test_a_silent_secondary_is_not_taken_for_a_cut_link():
    scene = Scene("alpha", three.primary())
    scene.is_secondary_down = True
    scene.run(TEST_PAUSE_S)
    assert scene.blockers() == []


def test_failures_from_before_a_followers_absence_are_forgotten():
    scene = Scene("alpha", three.primary())
    scene.problem = "connection refused"
    scene.run(2 * LOOK_S)
    scene.volumes = [three.primary(third=three.away("gamma"))]
    assert scene.blockers() == []
    scene.run(LOOK_S)
    scene.volumes = [three.primary()]
    assert scene.blockers() == []


def test_the_follower_tests_nothing():
    scene = Scene("gamma", three.follower())
    scene.run(TEST_PAUSE_S)
    assert scene.calls == []
