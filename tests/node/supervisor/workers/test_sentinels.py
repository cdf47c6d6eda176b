"""Which volume stays awake, and which are woken."""

import asyncio
from dataclasses import dataclass, field

from repl.node.supervisor.workers.sentinels import Sentinels, Wake


@dataclass
class Worker:
    """It is also its own `Rest`."""

    volume: str
    group: tuple | None = ("beta", 1)
    grouped_s: float = 0.0
    heard_s: float = 100.0
    peer_silent_s: float = 0.0
    may_rest: bool = False
    hints: list = field(default_factory=list)

    @property
    def rest(self):
        return self

    def allow(self, is_allowed):
        self.may_rest = is_allowed

    def wake(self, silent_s):
        self.hints.append(silent_s)


def node_of(*workers, run_on_peer=None):
    sentinels = Sentinels({each.volume: each for each in workers}, run_on_peer)
    sentinels.look(100.0)
    return sentinels


def test_each_peer_and_disk_keeps_its_first_steady_volume_awake():
    workers = [
        Worker("c"),
        Worker("b"),
        Worker("a", grouped_s=99.0),
        Worker("other-disk", ("beta", 2)),
        Worker("other-peer", ("gamma", 1)),
        Worker("unsound", None),
    ]
    node_of(*workers)
    assert [each.volume for each in workers if each.may_rest] == ["c", "a"]


def test_a_sentinel_in_trouble_wakes_its_group_once_with_its_silence():
    a, b, c, apart = Worker("a"), Worker("b"), Worker("c"), Worker("d", ("gamma", 1))
    sentinels = node_of(a, b, c, apart)
    a.group, a.peer_silent_s = None, 1.2
    sentinels.look(100.0)
    sentinels.look(100.0)
    assert (b.hints, c.hints, apart.hints) == ([1.2], [1.2], [])
    assert (b.may_rest, c.may_rest) == (False, True)


def test_the_peer_of_a_silent_worker_is_told_only_of_the_silence_beyond_its_sleep():
    ours, theirs = [Worker("a"), Worker("b")], [Worker("a"), Worker("b")]
    handler = node_of(*theirs).peer_handlers()[Wake]

    async def scene():
        sentinels = node_of(*ours, run_on_peer=lambda _volume, command: handler(command))
        ours[0].heard_s = 103.0
        sentinels.look(103.0)
        await asyncio.sleep(0)
        await sentinels.close()

    asyncio.run(scene())
    assert [each.hints for each in theirs] == [[], [0.5]]
