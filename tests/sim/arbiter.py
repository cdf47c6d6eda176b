"""The simulated arbiter: a linearizable register, each node's path to it, and its loss of data.

A request takes effect at one instant between its sending and its reply. A swap whose reply is an
error, or never comes, may take effect at any later time.

Other volumes write to the same log, also while its position is measured.
"""

from __future__ import annotations

import enum
import json
import math
import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from repl.core.model.failover import LogPosition, RegisterRequest, RegisterResult
from tests.sim.arbiter_log import Log, Restore

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

GARBAGE = ("", "{}", "[1]", "\x00", '{"generation":{"counter":1,"id":1},"claim":7,"serial":1}')
#: How long a daemon reuses a position for a read.
REUSE_S = 1.0
#: More entries that change no key than follow a restore in one seed.
IDLE_ENTRIES_MAX = 200


class Path(enum.Enum):
    """What happens to a node's requests."""

    UP = "up"
    #: Each direction takes up to 1.5 s.
    SLOW = "slow"
    #: An error at once, without effect.
    DOWN = "down"
    #: No effect and no reply.
    SILENT = "silent"
    #: Reads work. A swap gets an error, without effect.
    READ_ONLY = "read-only"
    #: Reads work. A swap takes effect, and its reply is lost.
    UNCONFIRMED = "unconfirmed"
    #: Reads work. A swap gets an error, and takes effect when the path is up again.
    LATE_SWAPS = "late-swaps"
    #: Reads work. A swap takes effect, and its reply waits until the path is up again.
    LATE_REPLIES = "late-replies"
    #: A read returns something that is not a record. A swap gets an error.
    GARBAGE = "garbage"


def parse(value: str | None) -> dict | None:
    """Return the fields of a record, without the core's decoder; None for anything else."""
    return None if value is None or value in GARBAGE else json.loads(value)


def claimant(value: str | None) -> int:
    """Return the node id that holds the claim in this value, or 0."""
    record = parse(value)
    return record["claim"]["by"] if record and record["claim"] else 0


class Register:
    """The register of one volume. A volume with another id has another key."""

    def __init__(self, world: World, choice: random.Random) -> None:
        self._world = world
        self._choice = choice
        self.values: dict[str, str] = {}
        #: Every value that was ever stored, oldest first: (key, value).
        self.history: list[tuple[str, str]] = []
        self.paths = dict.fromkeys(world.names, Path.UP)
        self._path_changes = dict.fromkeys(world.names, 0)
        self._delayed: dict[str, list[Callable[[], None]]] = {name: [] for name in world.names}
        #: The serial that each node was told last since its boot, unless it found no record.
        self._seen: dict[str, int] = {}
        #: Counts the losses of data. Each restarts the arbiter, which ends the requests under way.
        self._epoch = 0
        self.log = Log().after_writes(1000)
        #: The log at each value of `history`.
        self.logs: list[Log] = []
        #: How many of each node's next measurements of the position fail.
        self.failing_measurements: dict[str, float] = dict.fromkeys(world.names, 0)
        #: Whether other volumes, elections and compactions add to the log by chance.
        self.is_busy = False
        #: By daemon: its last measurement with its time.
        self._measured: dict[str, tuple[float, LogPosition | None]] = {}
        #: By node: all the positions that it was told since its boot.
        self._positions: dict[str, list[LogPosition]] = {}

    @property
    def value(self) -> str | None:
        """The value of the key that was written last."""
        return self.values.get(self.history[-1][0]) if self.history else None

    # Requests.

    def request(self, node: Node, request: RegisterRequest) -> None:
        """Carry a request to the register, and its result back to the same process."""
        path, incarnation, epoch = self.paths[node.name], node.incarnation, self._epoch
        clock, is_swap = self._world.clock, request.value is not None

        def reply(result: RegisterResult) -> None:
            if node.incarnation == incarnation:
                node.later(self._delay_s(path), lambda: self._deliver(node, request, result))

        def land() -> RegisterResult:
            if epoch != self._epoch:
                return RegisterResult(request.number, error="connection reset")
            return self._apply(node, request)

        def arrive() -> None:
            if path is Path.GARBAGE and not is_swap:
                reply(RegisterResult(request.number, self._choice.choice(GARBAGE)))
            elif is_swap and path is Path.READ_ONLY:
                reply(RegisterResult(request.number, error="full", remedy="compact it"))
            elif path is Path.DOWN or (is_swap and path is Path.GARBAGE):
                reply(RegisterResult(request.number, error="refused"))
            elif is_swap and path is Path.LATE_SWAPS:
                reply(RegisterResult(request.number, error="timed out"))
                self._when_up(node, land)
            elif is_swap and path is Path.LATE_REPLIES:
                result = land()
                self._when_up(node, lambda: reply(result))
            elif is_swap and path is Path.UNCONFIRMED:
                land()
            else:
                reply(land())

        if path is not Path.SILENT:
            clock.after(self._delay_s(path), arrive)

    def _delay_s(self, path: Path) -> float:
        return self._choice.uniform(0.001, 1.5 if path is Path.SLOW else 0.01)

    def _when_up(self, node: Node, event: Callable[[], object]) -> None:
        if self.paths[node.name] is Path.UP:
            event()
        else:
            self._delayed[node.name].append(event)

    def _apply(self, node: Node, request: RegisterRequest) -> RegisterResult:
        stored = self.values.get(request.key)
        if request.value is None:
            return RegisterResult(request.number, stored, position=self._position(node, request))
        if stored != request.expected:
            self.log = self.log.after_idle_entries(1)
            return RegisterResult(request.number)
        self.log = self.log.after_writes(1)
        self.logs.append(self.log)
        self.values[request.key] = request.value
        self.history.append((request.key, request.value))
        self._world.say("etcd", f"{node.name} stores {request.value}")
        position = self._position(node, request) if request.needs_fresh_position else None
        return RegisterResult(request.number, swapped=True, position=position)

    def _position(self, node: Node, request: RegisterRequest) -> LogPosition | None:
        now_s = self._world.clock.now_s
        measured_s, position = self._measured.get(node.name, (-math.inf, None))
        if request.needs_fresh_position or now_s - measured_s > REUSE_S:
            position = self._measure(node)
            self._measured[node.name] = (now_s, position)
        return position

    def _measure(self, node: Node) -> LogPosition | None:
        if self.failing_measurements[node.name]:
            self.failing_measurements[node.name] -= 1
            return None
        first, status, last = self._go_on(), self._go_on(), self._go_on()
        term = 0 if self.is_busy and self._choice.random() < 0.2 else status.term
        return LogPosition(first.cluster_id, term, first.revision, status.index, last.revision)

    def _go_on(self) -> Log:
        """Let the log grow by chance, and return it."""
        if self.is_busy:
            self.log = self.log.after_writes(self._choice.choice((0, 0, 1, 20)))
            if self._choice.random() < 0.01:
                self.log = self.log.after_election().after_idle_entries(1)
        return self.log

    def _deliver(self, node: Node, request: RegisterRequest, result: RegisterResult) -> None:
        if result.swapped or (request.value is None and not result.error):
            record = parse(request.value or result.value)
            self._seen[node.name] = record["serial"] if record else _NEVER
        if result.position is not None:
            self._positions.setdefault(node.name, []).append(result.position)
        if result.swapped and claimant(request.value) == node.node_id:
            self._world.fencing.on_grant(node, replaced=parse(request.expected))
        node.core.register_done(result)

    def on_daemon_ended(self, node: Node) -> None:
        self._measured.pop(node.name, None)

    def on_arming_lost(self, node: Node) -> None:
        """Forget what the node has seen."""
        self._seen.pop(node.name, None)
        self._positions.pop(node.name, None)

    # Faults.

    def set_habits(self, seed: int) -> None:
        """Make the log busy in two seeds of three, and give no position in one of ten."""
        self.is_busy = seed % 3 != 0
        if seed % 10 == 9:
            self.failing_measurements = dict.fromkeys(self.paths, math.inf)

    def set_path(self, name: str, path: Path) -> None:
        """Change what happens to the node's requests from now on."""
        self.paths[name] = path
        self._path_changes[name] += 1
        if path is Path.UP:
            delayed, self._delayed[name] = self._delayed[name], []
            for event in delayed:
                self._world.clock.after(self._delay_s(path), event)

    def set_path_for(self, name: str, path: Path, seconds: float) -> None:
        """Change the path, and bring it up after that time unless it has changed again."""
        self.set_path(name, path)
        changes = self._path_changes[name]

        def end() -> None:
            if self._path_changes[name] == changes:
                self.set_path(name, Path.UP)

        self._world.clock.after(seconds, end)

    def heal(self) -> None:
        """Let both nodes reach the register."""
        for name in self.paths:
            self.set_path(name, Path.UP)

    def wipe(self, garbage: str | None = None) -> None:
        """Lose all values, or overwrite them with something that is not a record."""
        self._epoch += 1
        self.values = {} if garbage is None else dict.fromkeys(self.values, garbage)
        self.log = Log(self.log.cluster_id) if garbage is None else self.log.after_writes(1)

    def restart(self) -> None:
        """Stop all voters and start them again."""
        self._epoch += 1
        self.log = self.log.after_restart()

    def restore(self, index: int, how: Restore) -> None:
        """Restore the backup that was taken when `history[index]` was the stored value."""
        self.values, self.log = dict([self.history[index]]), self._restored(index, how)
        self._epoch += 1

    def _restored(self, index: int, how: Restore) -> Log:
        return self.logs[index].restored(how, new_cluster_id=self._epoch + 2)

    def is_undetectable(self, index: int, how: Restore) -> bool:
        """Whether that restore is the known hole.

        It is if it removes a node's claim, and the other node has seen nothing newer than the
        backup, and the log has no lasting sign of the restore for that node.
        """
        backup = self.history[index][1]
        erased = {claimant(value) for _, value in self.history[index + 1 :]} - {claimant(backup)}
        replicas = self._world.replicas.values()
        return any(
            any(each.node_id in erased for each in replicas if each is not node)
            and self._is_hidden_from(node, backup, self._restored(index, how))
            for node in replicas
        )

    def _is_hidden_from(self, node: Node, backup: str, log: Log) -> bool:
        if self._world.trio is not None and node.started:
            # It may lose power, and then claim with nothing but the position on its disk.
            stored = node.stored_facts().log_position
            if not _has_lasting_sign([stored] if stored else [], log):
                return True
        if self._seen.get(node.name, _NEVER) > parse(backup)["serial"]:
            return False
        positions = self._positions.get(node.name, [])
        return not (_has_lasting_sign(positions, log) or self._shows_restart(node, log))

    def _shows_restart(self, node: Node, log: Log) -> bool:
        """Whether the node's daemon is down, and its next one can tell that etcd has restarted."""
        return not node.has_daemon and all(
            log.term > seen.term
            and log.index - log.revision > seen.raft_index - seen.revision_after + 1
            for seen in self._positions.get(node.name, [])
        )


def _has_lasting_sign(positions: list[LogPosition], log: Log) -> bool:
    """Whether `log` can never pass for the sequel of one of these positions."""
    idle_entries = log.index - log.revision + IDLE_ENTRIES_MAX
    return bool(positions) and all(
        seen.cluster_id != log.cluster_id or idle_entries < seen.raft_index - seen.revision_after
        for seen in positions
    )


#: Higher than any serial.
_NEVER = 1 << 64
