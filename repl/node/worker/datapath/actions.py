"""The worker's actions on the core, and the callbacks that wait for their results."""

from __future__ import annotations

from collections.abc import Callable

from repl.core.actions import VolumeAction
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.node.worker.datapath.turns import Turns


class ActionRunner:
    """An executor of `Outbox.answers` and `Outbox.closed`, and the source of what they answer."""

    def __init__(self, volume: Volume, turns: Turns) -> None:
        self._volume = volume
        self._turns = turns
        self._last_number = 0
        #: The callbacks that wait for a verdict, by the number of their action.
        self._answers: dict[int, Callable[[Verdict], None]] = {}
        self._after_last_commit: Callable[[], None] | None = None

    def command(self, action: VolumeAction, answer: Callable[[Verdict], None] | None) -> None:
        """Run a turn for an action, and call `answer` when the core has given its verdict."""
        self._last_number += 1
        if answer is not None:
            self._answers[self._last_number] = answer
        self._turns.begin()
        self._volume.command(self._last_number, action)
        self._turns.run()

    def on_verdict(self, number: int, verdict: Verdict) -> None:
        """Pass the core's verdict to the callback that waits for it, if any."""
        answer = self._answers.pop(number, None)
        if answer is not None:
            answer(verdict)

    def last_commit(self, done: Callable[[], None]) -> None:
        """Start the final commit of a clean stop, and call `done` when it is durable."""
        self._after_last_commit = done
        self._turns.begin()
        self._volume.close()
        self._turns.run()

    def on_closed(self) -> None:
        """Report that the final commit is durable."""
        if self._after_last_commit is not None:
            self._after_last_commit()
