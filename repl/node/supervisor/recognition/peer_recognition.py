"""Gathers the facts by which `repl.link.recognition` tells a peer from a copy of it.

It resolves the peer's addresses, asks them who runs there, answers that question for other nodes,
and keeps the sightings. Only an authenticated connection or the configured address itself changes
a sighting, so a forged preamble cannot lock a peer out.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Final

from repl.config.addresses import Address
from repl.config.resolver import Resolver
from repl.config.settings import Config
from repl.link import origin, preamble, recognition
from repl.link.causes import LinkFailure
from repl.link.dialer import Dialer
from repl.link.origin import Origin
from repl.link.preamble import Preamble, PreambleError
from repl.link.recognition import Answer, Arrival, Knowledge, NoAnswer, Verdict
from repl.node.supervisor.recognition.sightings import Sightings
from repl.node.tasks import Tasks

#: How long a name may take to resolve, and how long a dialer that is plausible waits for the
#: answer. A peer that cannot be dialled must still reconnect within a second.
BRIEF_S: Final = 0.25
#: A dialer that would be refused waits longer, but not until its own attempt times out.
PART_OF_CONNECT_TIMEOUT: Final = 0.75
ANSWER_TIMEOUT_S_MAX: Final = 3.0
#: The connections of all volumes arrive together, and share a question for so long after its end.
SHARED_S: Final = 1.0
#: The most questions at a time. Anyone who reaches the peer port can cause one.
QUESTIONS_MAX: Final = 64
#: The most admitted connections whose handshake is awaited.
ADMITTED_MAX: Final = 4096


class PeerRecognition:
    """The recognition of all peers of this node. Each `peer` must be in the configuration."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._sightings = Sightings(config.node.state_dir)
        self._resolvers: dict[Address, Resolver] = {}
        #: By the peer, and the origin that is in question.
        self._answers: dict[tuple[str, Origin | None], asyncio.Future[Answer | NoAnswer]] = {}
        #: By the peer and the connection's remote address, oldest first.
        self._admitted: dict[tuple[str, str], Arrival] = {}
        #: Release 0.4 logs a warning for each question, so it gets none that is not needed.
        self._older_peers: set[str] = set()
        self._tasks = Tasks()

    async def load(self) -> None:
        await self._sightings.load()

    async def close(self) -> None:
        await self._tasks.close()
        await self._sightings.close()

    def reconfigure(self, config: Config) -> None:
        if config.peers != self._config.peers:
            self._answers = {}
            self._resolvers = {}
        self._config = config

    # Judging.

    async def judge(self, peer: str, arrival: Arrival) -> Verdict:
        """Return what the dialer is."""
        known = await self._knowledge(peer)
        if recognition.is_evident(arrival, known):
            return Verdict.PEER
        verdict = recognition.judge(arrival, known, NoAnswer.NOBODY)
        answer = self._ask(peer, arrival.origin)
        is_plausible = verdict is Verdict.PEER and known.sighting is not None
        await asyncio.wait([answer], timeout=BRIEF_S if is_plausible else None)
        if answer.done():
            verdict = recognition.judge(arrival, known, answer.result())
        if verdict is Verdict.DOUBLE and (seen := self._sightings.get(peer)) is not None:
            self._sightings.put(peer, recognition.after_double(seen, arrival))
        return verdict

    async def judge_caller(self, peer: str, arrival: Arrival) -> Verdict:
        """Return what a caller is. Never `UNKNOWN`, since no dial of this node replaces a call."""
        seen = self._sightings.get(peer)
        if arrival.origin is None and not (seen and seen.run_id):
            return Verdict.PEER
        verdict = await self.judge(peer, arrival)
        return Verdict.PEER if verdict is Verdict.UNKNOWN else verdict

    async def _knowledge(self, peer: str) -> Knowledge:
        configured = self._configured(peer)
        found = await asyncio.gather(*map(self._resolve, self._addresses(peer)))
        resolved = frozenset(address for addresses in found for address in addresses)
        seen = self._sightings.get(peer)
        return Knowledge(configured, resolved, seen, self._config.cluster is None)

    async def _resolve(self, address: Address) -> list[Address]:
        resolver = self._resolvers.setdefault(address, Resolver(address))
        try:
            async with asyncio.timeout(BRIEF_S):
                endpoints = await resolver.resolve(BRIEF_S / 2)
        except OSError:
            return []
        return [Address(each.host, each.port) for each in endpoints]

    def _addresses(self, peer: str) -> tuple[Address, ...]:
        settings = self._config.peers.get(peer)  # a reload may have removed it during a wait
        return () if settings is None else settings.addresses

    def _configured(self, peer: str) -> tuple[str, ...]:
        return tuple(map(str, self._addresses(peer)))

    # Sightings.

    def on_admitted(self, peer: str, remote: Address, arrival: Arrival) -> None:
        """Note a connection that goes to a worker, which has yet to authenticate it."""
        self._admitted.pop((peer, str(remote)), None)
        self._admitted[peer, str(remote)] = arrival
        if len(self._admitted) > ADMITTED_MAX:
            del self._admitted[next(iter(self._admitted))]

    def on_connected(self, peer: str, remote: str) -> None:
        """Take a worker's completed handshake. `remote` is empty if this node has dialled."""
        if not remote:
            self._on_reached(peer, NoAnswer.NOBODY)
            if peer not in self._older_peers:
                self._ask(peer, None)
        elif (arrival := self._admitted.pop((peer, remote), None)) is not None:
            self.on_authenticated(peer, arrival)

    def on_authenticated(self, peer: str, arrival: Arrival) -> None:
        """Remember a dialer that was judged to be the peer, and has shown its certificate."""
        seen = self._sightings.get(peer)
        self._sightings.put(peer, recognition.after_arrival(seen, self._configured(peer), arrival))
        if arrival.origin is not None:
            self._older_peers.discard(peer)
            if seen is None or not seen.was_reached:
                self._ask(peer, None)

    def _on_reached(self, peer: str, answer: Answer | NoAnswer) -> None:
        seen = self._sightings.get(peer)
        self._sightings.put(peer, recognition.after_dial(seen, self._configured(peer), answer))

    # The question.

    def _ask(self, peer: str, doubted: Origin | None) -> asyncio.Future[Answer | NoAnswer]:
        """Return the reply of the peer's addresses. It comes within `ANSWER_TIMEOUT_S_MAX`."""
        answer = self._answers.get((peer, doubted))
        if answer is None:
            answer = asyncio.get_running_loop().create_future()
            if len(self._tasks) >= QUESTIONS_MAX:
                answer.set_result(NoAnswer.NOBODY)
            else:
                self._answers[peer, doubted] = answer
                self._tasks.start(self._share(peer, doubted, answer), f"ask for {peer}")
        return answer

    async def _share(
        self, peer: str, doubted: Origin | None, shared: asyncio.Future[Answer | NoAnswer]
    ) -> None:
        answers, configured = self._answers, self._configured(peer)
        answer = await self._first_answer(peer, doubted)
        if isinstance(answer, Answer) and configured == self._configured(peer):
            self._on_reached(peer, answer)
        elif answer is NoAnswer.CLOSED:
            self._older_peers.add(peer)
        shared.set_result(answer)
        await asyncio.sleep(SHARED_S)
        del answers[peer, doubted]

    async def _first_answer(self, peer: str, doubted: Origin | None) -> Answer | NoAnswer:
        config = self._config
        may_leave = config.tls is not None or config.node.insecure
        asking = [
            asyncio.create_task(self._ask_address(peer, address, doubted))
            for address in self._addresses(peer)
            if may_leave or address.is_loopback
        ]
        try:
            for next_done in asyncio.as_completed(asking):
                answer = await next_done
                # A dialer that tells its origin is no older release, so a proxy may have closed.
                if isinstance(answer, Answer) or (answer is NoAnswer.CLOSED and doubted is None):
                    return answer
            return NoAnswer.NOBODY
        finally:
            for task in asking:
                task.cancel()

    async def _ask_address(
        self, peer: str, address: Address, doubted: Origin | None
    ) -> Answer | NoAnswer:
        config, loop = self._config, asyncio.get_running_loop()
        timeout_s = config.timeouts.connect_timeout_s * PART_OF_CONNECT_TIMEOUT
        timeout_s = min(timeout_s, ANSWER_TIMEOUT_S_MAX)
        question = Preamble(
            preamble.NO_VOLUME,
            config.node.name,
            peer,
            tls=config.tls is not None,
            question=True,
            host_in_question="" if doubted is None else doubted.address.host,
        )
        dialer = Dialer(
            loop,
            question,
            [(address.host, address.port)],
            lambda _sock: None,
            lambda _address, _cause: None,
            connect_timeout_s=timeout_s,
            backoff_max_s=0,
        )
        try:
            async with asyncio.timeout(timeout_s):
                with contextlib.closing(await dialer.connect_once()) as sock:
                    data = await dialer.receive(sock, preamble.PREAMBLE_BYTES)
            if not data:
                return NoAnswer.CLOSED
            reply = preamble.decode(data)
        except (OSError, LinkFailure, PreambleError):
            return NoAnswer.NOBODY
        # A server that echoes the question is no peer.
        if reply.origin is None or reply.sender != peer:
            return NoAnswer.NOBODY
        return Answer(reply.origin, has_dialers_host=bool(reply.host_in_question))

    def reply_to(self, question: Preamble, sock: socket.socket) -> bytes:
        """Return this node's answer to a question that has arrived on `sock`. Raises OSError."""
        host = question.host_in_question
        reply = Preamble(
            preamble.NO_VOLUME,
            self._config.node.name,
            question.sender,
            question=True,
            origin=origin.origin_on(sock, origin.run_id(), self._config.node.listen),
            host_in_question=host if origin.is_own_host(host) else "",
        )
        return preamble.encode(reply)
