"""The machines that have lately shown the identity of a node, and are not that node."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Final

from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, StrangerStatus
from repl.messages.wording.strangers import ON_A_CLONE

#: A stranger that runs is seen again every few seconds.
SHOWN_S: Final = 30.0
#: The sightings come from preambles, which are not authenticated.
STRANGERS_MAX: Final = 8


class Strangers:
    """This node's sightings of strangers. `emit` takes an event's code, text and fields."""

    def __init__(
        self, emit: Callable[..., None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._emit = emit
        self._clock = clock
        #: By the node's name and the stranger's host: when it was last seen.
        self._seen_s: dict[tuple[str, str], float] = {}

    def on_seen(self, node: str, host: str) -> None:
        """Note that the machine at `host` has the identity of `node`, and is not that node."""
        self._forget_old()
        is_new = (node, host) not in self._seen_s
        if is_new and len(self._seen_s) >= STRANGERS_MAX:
            return
        self._seen_s[node, host] = self._clock()
        if is_new:
            self._emit("STRANGER", _sentence(node, host), node=node, address=host)

    def forget(self, node: str) -> None:
        """Forget the strangers of a node whose address has changed. One may be the node now."""
        self._seen_s = {key: at_s for key, at_s in self._seen_s.items() if key[0] != node}

    def problems(self) -> list[ProblemStatus]:
        """Return `strangers` of the node's status."""
        self._forget_old()
        return [
            problem_status("STRANGER", _sentence(node, host), replace(ON_A_CLONE, where=host))
            for node, host in sorted(self._seen_s)
        ]

    def of_nodes(self, nodes: Collection[str]) -> list[StrangerStatus]:
        """Return `strangers` of a volume whose other replicas are on `nodes`."""
        self._forget_old()
        return [
            {"node": node, "address": host} for node, host in sorted(self._seen_s) if node in nodes
        ]

    def _forget_old(self) -> None:
        since_s = self._clock() - SHOWN_S
        self._seen_s = {key: at_s for key, at_s in self._seen_s.items() if at_s > since_s}


def _sentence(node: str, host: str) -> str:
    return f"the machine at {host} has the identity of {node}, but not its address, and is ignored"
