"""Which of a peer's addresses to use, by the results of their probes. This module does no I/O.

A path is the way to one address of a peer. docs/internals/connections.md has the rules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from repl.config.addresses import Address
from repl.system.damping import Damper

#: One miss may only mean that the peer has started or stopped between the probes of a round.
MISSES_FOR_DOWN: Final = 2


class PathState(Enum):
    """The values appear in the status."""

    UP = "up"
    #: It answers again, and is used only if no path is up.
    RECOVERING = "recovering"
    #: It has not been probed, or the peer answers on no path.
    UNKNOWN = "unknown"
    DOWN = "down"


class Probe(NamedTuple):
    """The result of one probe."""

    #: Empty if the path works.
    why: str = ""
    #: The numeric address that has accepted the connection, or "".
    host: str = ""
    #: If only large packets were lost: the payload of a ping of their size.
    ping_bytes: int = 0


@dataclass(slots=True, eq=False)
class Path:
    address: Address
    state: PathState = PathState.UNKNOWN
    #: The numeric address, once a probe has reached it.
    host: str = ""
    #: The probes in a row that it has failed while another path has passed, and the last of them.
    misses: int = 0
    last_miss: Probe = field(default_factory=Probe)
    failures: Damper = field(default_factory=Damper)

    @property
    def is_flapping(self) -> bool:
        return self.state is PathState.RECOVERING and self.failures.count > 1

    def on_passed(self, now_s: float, hold_s: float) -> None:
        self.misses = 0
        self.state = PathState.RECOVERING if self.failures.left_s(now_s, hold_s) else PathState.UP

    def on_missed(self, probe: Probe, now_s: float, hold_s: float) -> None:
        self.misses += 1
        self.last_miss = probe
        if self.misses == MISSES_FOR_DOWN:
            self.failures.note(now_s, hold_s)
        if self.misses >= MISSES_FOR_DOWN:
            self.state = PathState.DOWN
        if self.state in (PathState.DOWN, PathState.RECOVERING):
            self.failures.prolong(now_s)


class PeerPaths:
    """The paths to one peer."""

    def __init__(self) -> None:
        #: In order of preference.
        self.paths: list[Path] = []
        #: Those that are no longer configured. A connection may still use one.
        self.former: list[Path] = []
        #: Whether the peer has answered on any path in the last round.
        self.is_reachable = False

    def configure(self, addresses: Sequence[Address]) -> None:
        known = {each.address: each for each in (*self.paths, *self.former)}
        self.paths = [known.pop(each, Path(each)) for each in dict.fromkeys(addresses)]
        self.former = list(known.values())

    def on_round(self, probes: Mapping[Address, Probe], now_s: float, hold_s: float) -> None:
        """Take probes that ran together. `hold_s` is how long a path recovers from one failure.

        If all have failed, the peer may be down, and no path is blamed.
        """
        self.is_reachable = any(not each.why for each in probes.values())
        for path in self.paths if self.is_reachable else ():
            if (probe := probes.get(path.address)) is None:
                continue
            path.host = probe.host or path.host
            if probe.why:
                path.on_missed(probe, now_s, hold_s)
            else:
                path.on_passed(now_s, hold_s)

    def on_changed(self, old: Path, new: Path, now_s: float, hold_s: float) -> None:
        """Take a connection's change of path. A fall shows a failure between two probes."""
        is_fall = old in self.paths and new in self.paths[self.paths.index(old) + 1 :]
        if is_fall and old.state is PathState.UP and not old.misses:
            old.state = PathState.RECOVERING
            old.last_miss = Probe("a connection on it was lost")
            old.failures.note(now_s, hold_s)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the next round may find a path down."""
        return self.is_reachable and any(0 < each.misses < MISSES_FOR_DOWN for each in self.paths)

    def ranked(self) -> list[Path]:
        """Return the paths in the order for a new connection; [] while none has ever answered."""
        if all(each.state is PathState.UNKNOWN for each in self.paths):
            return []
        states = list(PathState)
        return sorted(self.paths, key=lambda each: (each.misses > 0, states.index(each.state)))

    def should_leave(self, path: Path) -> bool:
        """Return whether a connection on this path is to be replaced."""
        if not self.is_reachable:
            return False
        better = self.paths[: self.paths.index(path)] if path in self.paths else self.paths
        has_better = any(each.state is PathState.UP and not each.misses for each in better)
        return has_better or path.state is PathState.DOWN

    def find(self, remote: str) -> Path | None:
        """Return a connection's path, by the address that was dialled or the host that dialled."""
        if remote == "127.0.0.1":
            return None  # Linux dials every loopback address from there
        known = (*self.paths, *self.former)
        found = [
            each for each in known if remote in (str(each.address), each.host or each.address.host)
        ]
        return found[0] if len(found) == 1 else None
