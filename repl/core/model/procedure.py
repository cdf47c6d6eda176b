"""A procedure of several steps, written as a generator that yields what it waits for."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Generic, TypeVar

T = TypeVar("T")

#: Each yielded function tells whether the procedure may go on. It is asked once a turn.
Steps = Generator[Callable[[], bool], None, None]


class Awaited(Generic[T]):
    """The result of a callback. A procedure yields this object, and then reads `value`."""

    value: T

    def __init__(self) -> None:
        self._has_come = False

    def __call__(self) -> bool:
        return self._has_come

    def set(self, value: T) -> None:
        self.value, self._has_come = value, True

    def end(self) -> None:
        """The callback for an event without a result."""
        self._has_come = True


class Procedure:
    """At most one run of steps at a time."""

    def __init__(self) -> None:
        self._steps: Steps | None = None
        self._may_go_on: Callable[[], bool] = bool

    @property
    def is_running(self) -> bool:
        return self._steps is not None

    def start(self, steps: Steps) -> None:
        """Begin with the next `advance`."""
        assert self._steps is None
        self._steps, self._may_go_on = steps, lambda: True

    def advance(self) -> None:
        """Run the steps that have nothing to wait for."""
        while (steps := self._steps) is not None and self._may_go_on():
            if (condition := next(steps, None)) is not None:
                self._may_go_on = condition
            elif self._steps is steps:
                self._steps = None

    def abort(self) -> None:
        """Run no further step. The caller undoes what needs it."""
        self._steps = None
