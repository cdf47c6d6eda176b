"""Testing the link between a volume's secondary and its follower.

That link carries nothing until the secondary takes over. If it is cut then, the new primary serves
on one disk. So the secondary's supervisor calls the follower's now and then, and both members
report a failure as a blocker. One test covers all volumes that have the same two nodes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from repl.api.commands import Ping
from repl.api.declaration import Command
from repl.api.problems import problem_status
from repl.api.replicas import are_all_in_sync
from repl.api.schema import ProblemStatus, VolumeStatus
from repl.messages.errors import Refused, ReplError
from repl.messages.sanitize import escaped
from repl.messages.steps import Step
from repl.node.ipc import Message
from repl.node.tasks import Tasks

#: The pause between the tests of a link that has failed, and of one that works.
LOOK_S: Final = 5.0
TEST_PAUSE_S: Final = 30.0
#: A single failure may be due to a busy machine, or to a follower that has just stopped.
FAILURES_MIN: Final = 2


class Link(NamedTuple):
    """The way from a secondary to a follower."""

    secondary: str
    follower: str


@dataclass(slots=True)
class _Tests:
    """The outcome of a link's tests."""

    next_s: float = 0.0
    #: How many have failed in a row, and why the last one has.
    failures: int = 0
    problem: str = ""


class FollowerLinks:
    """The links that the volumes on this node depend on, from `open` to `close`.

    volumes: returns the last status of each volume with three replicas.
    run_on: runs a command on any node, this one included.
    """

    def __init__(
        self,
        node: str,
        volumes: Callable[[], Iterable[VolumeStatus]],
        run_on: Callable[[str, Command], Awaitable[Message]],
    ) -> None:
        self._node = node
        self._volumes = volumes
        self._run_on = run_on
        self._links: dict[Link, _Tests] = {}
        self._tasks = Tasks()

    def open(self) -> None:
        self._tasks.start(self._follow(), "test the links to followers", essential=True)

    async def close(self) -> None:
        await self._tasks.close()

    def blockers(self, volume: VolumeStatus) -> list[ProblemStatus]:
        """Return the blocker for a volume whose secondary cannot reach its follower."""
        link = self._link_of(volume)
        tests = self._links.get(link) if link else None
        if link is None or tests is None or tests.failures < FAILURES_MIN:
            return []
        secondary, follower = link
        blocker: ProblemStatus = problem_status(
            "FOLLOWER_UNREACHABLE",
            f"{secondary} cannot reach {follower}, so it would serve on one replica after a "
            f"failover: {tests.problem}",
            _repair_of(link),
            secondary,
        )
        return [blocker]

    async def require_working(self, volume: VolumeStatus) -> None:
        """Test a volume's link now. Raises Refused if a switch would leave the follower behind."""
        link = self._link_of(volume)
        problem = await self._problem_of(link) if link else None
        if link is not None and problem:
            raise Refused(
                f"{self._node} stays the primary of {volume['name']}.",
                f"{link.secondary} cannot reach {link.follower}, so a switch would leave two "
                f"replicas: {problem}",
                _repair_of(link),
                code="FOLLOWER_UNREACHABLE",
            )

    async def look(self, now_s: float) -> None:
        """Run the tests that are due, and forget the links that no volume depends on."""
        wanted = filter(None, map(self._link_of, self._volumes()))
        self._links = {link: self._links.get(link) or _Tests() for link in wanted}
        due = [link for link, tests in self._links.items() if now_s >= tests.next_s]
        await asyncio.gather(*(self._test(link, now_s) for link in due))

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            await self.look(time.monotonic())

    async def _test(self, link: Link, now_s: float) -> None:
        tests = self._links[link]
        problem = await self._problem_of(link)
        if problem is None:
            return
        tests.problem = problem
        if tests.problem:
            tests.failures += 1
        else:
            tests.failures = 0
            tests.next_s = now_s + TEST_PAUSE_S

    async def _problem_of(self, link: Link) -> str | None:
        """Return why a link fails, or "" if it works. None: the secondary has not answered."""
        try:
            result = await self._run_on(link.secondary, Ping(node=link.follower))
        except ReplError:
            return None
        return escaped(str(result.get("problem") or ""))

    def _link_of(self, volume: VolumeStatus) -> Link | None:
        """Return the link to test, if this node is a member and all three replicas are in sync.

        Otherwise the follower may simply be down, which the status reports as such.
        """
        replicas = volume.get("replicas")
        if not (replicas and replicas["follower"] and are_all_in_sync(volume)):
            return None
        members = replicas["members"]
        if len(members) != 2 or not all(members) or self._node not in members:
            return None
        return Link(members[1], replicas["follower"])


def _repair_of(link: Link) -> Step:
    words = f"check the network and the firewalls between {link.secondary} and {link.follower}"
    return Step(words, node=link.secondary)
