"""What a long operation tells its caller while it runs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from repl.api.orders import ShowLag
from repl.system.lifetime import interruptible


class Observer:
    """Shows nothing, which suits a job of the daemon. `replctl` overrides every method."""

    def say(self, sentence: str) -> None:
        """Take a sentence about the course of the operation."""

    def warn(self, warning: str) -> None:
        """Take a clause about a problem that does not end the operation."""

    @contextlib.contextmanager
    def running(self, name: str) -> Iterator[Callable[[int, int], None]]:
        """Yield the `Progress` of a step. A signal that ends the step lets it clean up."""
        with interruptible():
            yield lambda _done, _total: None

    @contextlib.contextmanager
    def waiting(self, subject: str) -> Iterator[ShowLag]:
        """Yield the function that takes what a change of the catalogue waits for."""
        yield lambda _text, _percent: None
