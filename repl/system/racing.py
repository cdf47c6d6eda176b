"""Connecting to the first of several addresses that answers, with a head start for the better."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, TypeVar

#: How long an address may stay silent before the next one is tried too.
HEAD_START_S: Final = 0.25

Choice = TypeVar("Choice")
Result = TypeVar("Result")


async def race(
    choices: Sequence[Choice],
    attempt: Callable[[Choice], Coroutine[Any, Any, Result | None]],
    discard: Callable[[Result], object],
    head_start_s: float = HEAD_START_S,
) -> tuple[Choice, Result] | None:
    """Return the first choice that succeeds, with its result; None if all fail.

    `attempt` returns None for a failure, which starts the next at once. `discard` gets the results
    that are not returned, also after a cancellation.
    """
    tasks: list[asyncio.Task[Result | None]] = []
    winner = None
    try:
        while len(tasks) < len(choices) or not all(task.done() for task in tasks):
            if len(tasks) < len(choices):
                tasks.append(asyncio.create_task(attempt(choices[len(tasks)])))
            await asyncio.wait(
                [task for task in tasks if not task.done()],
                timeout=head_start_s if len(tasks) < len(choices) else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for choice, task in zip(choices, tasks, strict=False):
                if task.done() and (result := task.result()) is not None:
                    winner = task
                    return choice, result
        return None
    finally:
        for task in tasks:
            if task is winner or task.cancel() or task.cancelled() or task.exception():
                continue
            if (spare := task.result()) is not None:
                discard(spare)
