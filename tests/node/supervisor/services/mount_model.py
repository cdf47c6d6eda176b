"""A model of two nodes that mount a second volume, while the leader's primary changes.

It runs the shipped `take_and_mount` under every order of events. A node may learn arbitrarily late
that it was replaced, and a request for the hold may arrive after its sender has given up.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from functools import partial
from typing import Any

from repl.messages.errors import Refused

FAILOVERS_MAX = 2
ATTEMPTS_MAX = 4
Rule = Callable[["Node"], Coroutine[Any, Any, None]]


class Violation(AssertionError):
    pass


@types.coroutine
def _pause() -> Generator[None, None, None]:
    yield


class Node:
    """One node's `MountSteps`. Any other event can come before each step."""

    def __init__(self, world: World, name: str) -> None:
        self._world = world
        self.name = name
        #: The time as primary that it believes to be in, counted from 1. 0 as a secondary.
        self.term = 0
        #: The number of its device's hold, or 0.
        self.device = 0
        self.is_mounted = False
        self.attempt: Coroutine[Any, Any, None] | None = None
        #: The steps that its attempt has begun.
        self.steps: tuple[str, ...] = ()

    async def _begin(self, step: str) -> None:
        self.steps += (step,)
        await _pause()

    @property
    def can_write(self) -> bool:
        return self._world.hold == (self.name, self.device)

    async def flush_leader(self) -> None:
        await self._begin("flush")
        if self.term != self._world.term:
            raise Refused("It has no lease.")

    async def take_hold(self) -> None:
        await self._begin("take")
        self.device = self._world.give_hold(self.name)

    async def mount_device(self) -> None:
        await self._begin("mount")
        if not self.can_write:
            raise Refused("Its device has failed.")
        self.is_mounted = True

    async def release_hold(self) -> None:
        await self._begin("release")
        if self.can_write:
            self._world.hold = None
        self.device = 0

    def advance(self) -> None:
        if self.attempt is None:
            self._world.attempts += 1
            self.is_mounted = False
            self.attempt = self._world.rule(self)
            self.attempt.send(None)
        try:
            self.attempt.send(None)
        except (StopIteration, Refused):
            self.attempt = None
            self.steps = ()

    def let_go(self) -> None:
        if self.steps[-1:] == ("take",):
            self._world.late += (self.name,)
        if self.attempt is not None:
            self.attempt.close()
        self.attempt = None
        self.steps = ()
        self.term = 0
        self.device = 0
        self.is_mounted = False


class World:
    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.nodes = (Node(self, "alpha"), Node(self, "beta"))
        self.term = 1
        self.nodes[0].term = 1
        self.hold: tuple[str, int] | None = None
        self.attempts = 0
        #: The nodes whose abandoned requests for the hold are still on their way.
        self.late: tuple[str, ...] = ()
        self._last_number = 0
        #: The latest term in which the volume has been mounted.
        self._written_term = 0

    def give_hold(self, node: str) -> int:
        self._last_number += 1
        self.hold = (node, self._last_number)
        return self._last_number

    def _promote(self, node: Node) -> None:
        self.term += 1
        node.term = self.term

    def _deliver(self) -> None:
        self.give_hold(self.late[0])
        self.late = self.late[1:]

    def events(self) -> Iterator[tuple[str, Callable[[], None]]]:
        for node in self.nodes:
            is_due = node.term and not (node.is_mounted and node.can_write)
            if node.attempt or (is_due and self.attempts < ATTEMPTS_MAX):
                yield f"{node.name} steps", node.advance
            if 0 < node.term < self.term:
                yield f"{node.name} lets go", node.let_go
            if not node.term and self.term <= FAILOVERS_MAX:
                yield f"{node.name} takes over", partial(self._promote, node)
        if self.late:
            yield "a late request arrives", self._deliver

    def state(self) -> object:
        nodes = tuple((n.term, n.can_write, n.is_mounted, n.steps) for n in self.nodes)
        return nodes, self.term, self.attempts, self.late, self._written_term

    def check_order(self) -> None:
        """Check that no node can write after a later primary of the leader has mounted."""
        for node in self.nodes:
            if node.is_mounted and node.can_write:
                if node.term < self._written_term:
                    raise Violation(f"order: {node.name} writes after its successor")
                self._written_term = node.term

    def check_rest(self) -> None:
        """Check that the primary gets the volume for good, while a replaced node keeps trying."""
        while self.late:
            self._deliver()
        stale, primary = sorted(self.nodes, key=lambda each: each.term)
        for node in (stale, primary, primary, stale):
            while node.attempt:
                node.advance()
            if node.term and not (node.is_mounted and node.can_write):
                node.advance()
            while node.attempt:
                node.advance()
        if not (primary.is_mounted and primary.can_write):
            raise Violation(f"rest: {primary.name} does not keep the volume")


def explore(rule: Rule) -> int:
    """Visit every state, and return their number. Raises Violation with the events to it."""
    seen = set()
    paths: list[tuple[str, ...]] = [()]
    for path in paths:
        world = World(rule)
        try:
            for name in path:
                dict(world.events())[name]()
                world.check_order()
            if world.state() not in seen:
                seen.add(world.state())
                paths.extend((*path, name) for name, _event in world.events())
                world.check_rest()
        except Violation as violation:
            raise Violation(f"{violation}, after: {', '.join(path)}") from None
    return len(seen)
