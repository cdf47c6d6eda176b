"""What `_native.Lane` is to the driver, made of a `Stepper`. It follows repl/lane/run.c.

A run lasts over many events of the simulator, and the core sees nothing of it until it has ended.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from repl.core import wire
from repl.core.model.lane import Journal
from repl.core.model.outbox import SendJob
from repl.core.model.timeouts import PAUSE_S
from repl.core.wire import Type
from repl.lane.types import Geometry, Handed, Kind, Outcome, Traffic
from tests.sim.lane import checks
from tests.sim.lane.clients import ClientSocket
from tests.sim.lane.habits import Habits
from tests.sim.lane.ring import SYNC, Read, Ring
from tests.sim.lane.streams import ClientStream, LinkStream, Stream
from tests.sim.ledger import Op, OpKind

if TYPE_CHECKING:
    from tests.sim.lane.driver import SimulatedDriver
    from tests.sim.node import Node


class SteppedLane:
    """The native part of one process's lane."""

    def __init__(
        self, node: Node, driver: SimulatedDriver, habits: Habits, choice: random.Random
    ) -> None:
        self._node = node
        self._driver = driver
        self._habits = habits
        self._choice = choice
        self._clock = node.world.clock
        # Imported here, because seeds without the lane also run without the C modules.
        from repl.lane import _native

        self._rules = _native.Stepper(
            Geometry(habits.sector_bytes, wire.PAYLOAD_BYTES_MAX, PAUSE_S, ())
        )
        self._ring = Ring(node, choice, habits.odd_results, self._on_result)
        self._streams: dict[int, Stream] = {}
        #: By slot: (socket, cookie) of a request, or the header of a frame.
        self._admitted: dict[int, Any] = {}
        self._reads: dict[int, Read] = {}
        #: Stands for the present run, or is None between two runs.
        self._run: object | None = None
        self._until_s = 0.0
        #: A step of the run is scheduled, and another round must follow that step.
        self._is_busy = False
        self._has_news = False

    @property
    def is_running(self) -> bool:
        return self._run is not None

    def __getattr__(self, name: str) -> object:
        """Pass the methods of `Rules` on."""
        assert not self.is_running, f"Python calls {name} before it has caught up"
        return getattr(self._rules, name)

    # For the checkers.

    def journaled(self) -> list[tuple[int, int]]:
        """Return (offset, length) of the writes of which the core does not know yet."""
        return Journal._make(self._rules.journal()).begun if self.is_running else []

    @property
    def held(self) -> int:
        """The number of slots in use."""
        return self._rules.used_slots()

    @property
    def uncounted(self) -> int:
        """What the present run has carried."""
        return Outcome._make(self._rules.outcome()).carried if self.is_running else 0

    def running(self) -> list[tuple[int, bool]]:
        """Like that of `Rules`. The disk's queue keeps this method, and checkers may ask it."""
        return self._rules.running()

    def has_begun(self, op: Op) -> bool:
        return (op.offset, op.length) in self._rules.spans()

    def take_leaving(self) -> list[tuple[Any, ...]]:
        """Like that of `Rules`. A read that leaves with its data has failed the comparison."""
        leaving = self._rules.take_leaving()
        for handed in map(Handed._make, leaving):
            read = self._reads.pop(handed.slot, None)
            if read is not None and read.op is self._request_at(handed):
                self._driver.counts["reads that failed their check"] += 1
                checks.on_withdrawn(self._node, read)
        return leaving

    def _request_at(self, handed: Handed) -> Op | None:
        return self._request_in(handed.slot) if handed.kind == Kind.READ else None

    def set_digest_file(self, _fd: int, _uses_threads: bool) -> None:
        """A simulated file has no descriptor, so the ring gets the driver's."""

    # Streams.

    def open_stream(self, index: int, fd: int, _speaks: int, _tls: object) -> None:
        socket = self._driver.sockets[fd]
        if isinstance(socket, ClientSocket):
            self._streams[index] = ClientStream(
                self._rules, index, self._admitted, socket, self._on_header
            )
        else:
            self._streams[index] = LinkStream(self._rules, index, self._admitted, socket)

    def close_stream(self, index: int) -> None:
        del self._streams[index]

    def give_input(self, index: int, received: bytes) -> None:
        self._streams[index].give_input(received)

    def take_input(self, index: int) -> bytes:
        return self._streams[index].take_input()

    def receives_on(self, fd: int) -> bool:
        return any(stream.fd == fd and stream.may_receive for stream in self._streams.values())

    def _on_header(self) -> Callable[[], bool]:
        """Return a test of whether the payload behind a write's header is complete."""
        node, clock = self._node, self._clock
        delay_s = self._habits.payload_delay_s(self._choice)
        whole_at_s = clock.now_s + delay_s
        if delay_s:
            clock.after(delay_s, self.on_event)
        return lambda: clock.now_s >= whole_at_s and "payloads" not in node.held

    # A run.

    def start(self, duration_s: float, may_send: int) -> None:
        """Begin a run. It ends by a call of the driver's `end_run`."""
        for stream in self._streams.values():
            stream.may_send = bool(may_send >> stream.index & 1)
        self._run = object()
        self._until_s = self._clock.now_s + duration_s
        self._after(duration_s, self._on_deadline)
        self._is_busy = True
        self._round()

    def stop(self) -> list[Traffic]:
        self._run = None
        return [stream.take_traffic() for stream in self._streams.values()]

    @property
    def has_results(self) -> bool:
        """Whether the ring's descriptor is readable."""
        return bool(self._ring.results)

    def on_event(self) -> None:
        """Let a round follow soon. Events that come until then share it."""
        if self._is_busy:
            self._has_news = True
        elif self.is_running:
            self._is_busy = True
            self._after(self._habits.step_s(self._choice), self._round)

    def _on_result(self) -> None:
        if self.is_running:
            self.on_event()
        else:
            self._driver.on_ring_readable()

    def _on_deadline(self) -> None:
        if not self._is_busy:
            self._driver.end_run()

    def _after(self, delay_s: float, step: Callable[[], None]) -> None:
        """Schedule a step of this run. A stop of the process can come before any of them."""
        node, run = self._node, self._run

        def go_on() -> None:
            if self._run is run and self._driver.is_alive:
                node.until_death(step)

        self._clock.after(delay_s, lambda: node.backlog.unless_frozen(go_on))

    def _tick(self) -> bool:
        return self._rules.tick(self._clock.now_s * self._node.clock_rate)

    def _round(self) -> None:
        self._has_news = False
        lent = [stream for stream in self._streams.values() if stream.may_receive]
        for stream in lent:
            stream.receive()
        is_awake = self._tick()
        self._reap()
        if not is_awake:
            self._driver.counts["pauses"] += 1
            self._driver.end_run()
            return
        for stream in lent:
            stream.parse()
        self._carry_out(self._rules.advance())
        self._step(self._answer)

    def _answer(self) -> None:
        replies = self._rules.answer() if self._tick() else []
        self._carry_out(replies)
        links = [each for each in self._streams.values() if isinstance(each, LinkStream)]
        has_unsent = [link.needs_python() for link in links]
        if any(has_unsent) or self._rules.needs_core() or self._clock.now_s >= self._until_s:
            self._step(self._driver.end_run)
        elif self._has_asked():
            self._step(self._offer_preparations)
        elif replies or self._has_news:
            self._after(self._habits.step_s(self._choice), self._round)
        else:
            self._is_busy = False

    def _has_asked(self) -> bool:
        journal = Journal._make(self._rules.journal())
        return bool(journal.unmarked or journal.unsaved)

    def _offer_preparations(self) -> None:
        if self._rules.offer_preparations(self._driver.prepare):
            self._after(self._habits.step_s(self._choice), self._round)
        else:
            self._driver.end_run()

    @property
    def is_waiting(self) -> bool:
        """Whether a run is between two rounds."""
        return self.is_running and not self._is_busy

    def offer_result(self) -> bool:
        """Do as a waiting run does when the event loop has work, and return whether it goes on.

        Its end is left to a turn.
        """
        goes_on = self._rules.offer_preparations(self._driver.prepare)
        if goes_on:
            self.on_event()
        elif self._node.core.lane.is_commit_due:
            self._driver.end_run()
        return goes_on

    def _step(self, step: Callable[[], None]) -> None:
        if delay_s := self._habits.step_s(self._choice):
            self._after(delay_s, step)
        else:
            step()

    def _reap(self) -> None:
        results, self._ring.results = self._ring.results, []
        for slot, count, found, is_of_tables in results:
            if slot == SYNC:
                self._rules.sync_ended(self._driver.judge_sync(count))
            elif is_of_tables:
                self._rules.tables_ended(slot, count, found)
            else:
                self._rules.transfer_ended(slot, count, found)

    # Effects.

    def _carry_out(self, effects: list[tuple[Any, ...]]) -> None:
        for name, *arguments in effects:
            self._driver.counts[f"lane's {name}"] += 1
            getattr(self, f"_{name}")(*arguments)

    def _send(self, link: int, kind: int, *fields: Any) -> None:
        node = self._node
        *numbers, payload = fields
        node.effect()
        node.laws.sent(SendJob(Type(kind), *numbers, None))
        if node.world.verbose:
            node.say(f"  ⇉ {Type(kind).name} {numbers[0]} {numbers[1]}+{numbers[2]}")
        header = wire.encode_header(kind, payload, *numbers)
        cast(LinkStream, self._streams[link]).send(header + payload)

    def _request_in(self, slot: int) -> Op:
        socket, cookie = self._admitted[slot]
        return socket.carried[cookie]

    def _write(self, slot: int) -> None:
        admitted = self._admitted[slot]
        is_frame = isinstance(admitted, wire.Header)
        offset = admitted.offset if is_frame else self._request_in(slot).offset
        self._driver.counts["frames"] += is_frame
        self._ring.write(slot, offset, partial(self._rules.data, slot))

    def _punch(self, slot: int) -> None:
        admitted = self._admitted[slot]
        change = admitted if isinstance(admitted, wire.Header) else self._request_in(slot)
        self._ring.punch(slot, change.offset, change.length)

    def _read(self, slot: int) -> None:
        op = self._request_in(slot)
        self._reads[slot] = Read(op, self._node.client_port.begin_read(op))
        checks.on_begun(self._node, self._reads[slot])
        self._ring.read(slot, self._reads[slot])

    def _tables(self, slot: int, offset: int, length: int) -> None:
        file = self._driver.lent_file
        assert file is not None
        self._ring.read_tables(slot, self._reads[slot], file, offset, length)

    def _sync(self) -> None:
        self._ring.sync()

    def _reply(self, slot: int) -> None:
        node = self._node
        socket, cookie = self._admitted[slot]
        op = socket.carried.pop(cookie)
        node.effect()
        if node.world.verbose:
            node.say(f"  the lane answers {op}")
        if op.kind is OpKind.READ:
            self._answer_read(op, self._reads.pop(slot))
        else:
            node.laws.decide(op, node.core)
            node.client_port.reply(op)

    def _answer_read(self, op: Op, read: Read) -> None:
        node = self._node
        node.world.check_serves(node, op)
        if read.violation is not None:
            raise read.violation
        if node.digests is not None:
            node.digests.on_plain_read(op)
            checks.on_served(node, read)
        node.client_port.end_read(op, read.found)
