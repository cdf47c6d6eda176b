"""The volumes for which a peer tries to connect, and which this node lacks.

A replaced machine has only the volumes of its bundle. It must not pass for healthy.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable
from typing import Final

from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus
from repl.config.constants import NAME_PATTERN
from repl.health.remarks import listed
from repl.messages.steps import Advice, Step

#: A refused peer dials again every few seconds.
SHOWN_S: Final = 15.0
#: The names come from preambles, which are not authenticated.
NAMES_MAX: Final = 1024
_NAMES_TOLD_MAX: Final = 5


class MissingVolumes:
    def __init__(self, present: Iterable[str]) -> None:
        #: A volume that has left the running daemon was removed on purpose.
        self._ever_present = dict.fromkeys(present)
        #: Volume name → the peer that has asked for it, and when it last did.
        self._asked: dict[str, tuple[str, float]] = {}

    def on_present(self, names: Collection[str]) -> None:
        """Note the volumes that the node has now. Of the former ones, only the last are kept."""
        former = [name for name in self._ever_present if name not in names]
        self._ever_present = dict.fromkeys([*former[-NAMES_MAX:], *names])

    def on_asked(self, name: str, peer: str) -> None:
        self._asked.pop(name, None)
        if NAME_PATTERN.fullmatch(name):
            self._asked[name] = peer, time.monotonic()
        if len(self._asked) > NAMES_MAX:
            del self._asked[next(iter(self._asked))]

    def problems(self, is_in_catalogue: Callable[[str], object]) -> list[ProblemStatus]:
        """Return one problem for each peer. The catalogue reports its own volumes."""
        by_peer: dict[str, list[str]] = {}
        for name, (peer, asked_s) in sorted(self._asked.items()):
            is_recent = time.monotonic() - asked_s <= SHOWN_S
            if is_recent and name not in self._ever_present and not is_in_catalogue(name):
                by_peer.setdefault(peer, []).append(name)
        return [
            problem_status(
                "LINK_UNKNOWN_VOLUME",
                f"{peer} has {listed(names, _NAMES_TOLD_MAX)}, which this node lacks",
                Advice(
                    Step(
                        f"create each here as it is on {peer}",
                        f"replctl volume create {names[0]} --size SIZE --peer {peer}",
                    ),
                    Step(f"or remove it on {peer}", node=peer),
                ),
            )
            for peer, names in by_peer.items()
        ]
