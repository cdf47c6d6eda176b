"""How one node uses the lane, and what its kernel and its clients are like there."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Habits:
    """The defaults are those of a script: nothing is left to chance but the disk's delays."""

    sector_bytes: int = 512
    #: The chance that the ring ends an operation short, or refuses it.
    odd_results: float = 0.0
    #: The chance that a write's payload comes later than its header, and how much later at most.
    slow_payloads: float = 0.0
    payload_s: float = 0.03
    #: The chance that time passes between two steps of a run, so that anything may come between.
    slow_steps: float = 0.0
    #: The chance that a run is cut short, has little credit, or must leave a sync to Python.
    obstacles: float = 0.0
    requests_max: int = 64
    #: Whether an undo version keeps the lane from writing. The simulated disk saves none.
    keeps_undo: bool = True
    #: The mean time after which an operator switches the lane off or on. 0 stands for never.
    switch_s: float = 0.0

    def payload_delay_s(self, choice: random.Random) -> float:
        is_slow = choice.random() < self.slow_payloads
        return self.payload_s * choice.random() ** 2 if is_slow else 0.0

    def step_s(self, choice: random.Random) -> float:
        return choice.uniform(0.00001, 0.001) if choice.random() < self.slow_steps else 0.0


def random_habits(choice: random.Random) -> Habits:
    return Habits(
        sector_bytes=choice.choice((512, 512, 4096)),
        odd_results=choice.choice((0.0, 0.0, 0.02)),
        slow_payloads=choice.choice((0.0, 0.05, 0.3)),
        slow_steps=choice.choice((0.0, 0.1, 0.5)),
        obstacles=choice.choice((0.0, 0.02, 0.2)),
        requests_max=choice.choice((6, 64, 64)),
        keeps_undo=choice.random() < 0.5,
        switch_s=choice.choice((0.0, 0.0, 0.0, 0.2, 2.0)),
    )
