"""The sockets on which the lane makes no progress. Python has more memory, and the timeouts."""

from __future__ import annotations

from repl.lane.types import Traffic


class Stalls:
    """Since when each stream has been stalled at the end of every run."""

    def __init__(self) -> None:
        self._since_s: dict[int, float] = {}

    def on_run(self, stalled: list[int], now_s: float, wait_s_max: float) -> list[int]:
        """Take the streams that a run has left stalled. Return those that have been for long."""
        self._since_s = {index: self._since_s.get(index, now_s) for index in stalled}
        return [index for index in stalled if now_s - self._since_s[index] > wait_s_max]


def is_client_stalled(traffic: Traffic) -> bool:
    """Return whether a client's next request lacks a slot or its payload, as before this run."""
    return (traffic.is_starved or traffic.is_filling) and not traffic.requests


def is_link_stalled(traffic: Traffic) -> bool:
    """Return whether a link's next frame lacks a slot. A ping may wait behind many of those."""
    return traffic.is_starved
