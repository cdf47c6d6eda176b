"""Calls from one supervisor to the other, carried by the notices of a volume's connection.

A call runs a declared command, as one of `RemoteNodes` does. But it needs no connection of its own,
so it also reaches release 0.2.

A notice arrives at most once, and may arrive late: a frozen node reads it when it thaws. So a call
begins with a ping, whose reply has a reading of the callee's clock. The call repeats that reading,
and the callee refuses it if the reading is old. While the call runs, further pings ask whether the
callee still works on it. A lost call or reply is therefore noticed within seconds.

The peer's text is untrusted. A notice that does not fit these forms is ignored:

    {"ping": ID, "about": ID}               {"reply": ID, "result": {"clock_s", "is_running"}}
    {"call": ID, "verb", "args", "clock_s"} {"reply": ID, "result"} or {"reply": ID, "error"}
    {"report": {}}
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from repl.api.declaration import Command
from repl.api.schema import ErrorStatus, conform
from repl.core.model.failover import NOTICE_CHARACTERS_MAX
from repl.messages import errors
from repl.messages.errors import Refused, ReplError, TimedOut
from repl.messages.sanitize import escaped_strings
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.tasks import Tasks

#: How long a ping may take, and how old the clock reading in a call may be.
FRESH_S: Final = 5.0
PING_PAUSE_S: Final = 1.0
#: The most notices of the peer that are handled at a time.
TASKS_MAX: Final = 64
ID_CHARACTERS_MAX: Final = 32
TEXT_CHARACTERS_MAX: Final = 600
#: What a notice has left beside the four texts of an error.
_ERROR_STEPS_MAX: Final = NOTICE_CHARACTERS_MAX - 4 * TEXT_CHARACTERS_MAX - 400
#: The texts among a call's arguments share this much of a notice equally.
ARGUMENT_CHARACTERS_MAX: Final = NOTICE_CHARACTERS_MAX - 400

#: By class: the function that takes such a command of the peer, and returns its result.
PeerHandlers = dict[type[Command], Callable[[Any], Awaitable[Message]]]


class PeerCalls:
    """Both ends of the calls about one volume. `send` passes a text on, or raises ReplError."""

    def __init__(self, volume: str, peer: str, send: Callable[[str], Awaitable[object]]) -> None:
        self.handlers: PeerHandlers = {}
        self.on_report: Callable[[Message], None] = lambda _report: None
        self._volume = volume
        self.peer = peer
        self._send_text = send
        self._replies: dict[str, asyncio.Future[Message]] = {}
        #: The peer's calls whose reply has not been sent yet.
        self._running: set[str] = set()
        self._tasks = Tasks()

    async def close(self) -> None:
        await self._tasks.close()

    def report(self, fields: Message) -> None:
        """Send a report, which gets no reply and may be lost."""
        self._post({"report": fields})

    async def run(self, command: Command) -> Message:
        """Run a command on the peer. Return its result's declared fields, None for a missing one.

        Raises the peer's error, or the reason why it cannot be reached. After TIMED_OUT the peer
        may have run the command, but it does not begin to later than `FRESH_S` after the call.
        """
        verb, args = command.verb, _fitted(command.to_peer())
        clock_s = (await self._ping("")).get("clock_s")
        name = secrets.token_hex(8)
        reply = self._replies[name] = asyncio.get_running_loop().create_future()
        try:
            await self._send({"call": name, "verb": verb, "args": args, "clock_s": clock_s})
            while not (await asyncio.wait([reply], timeout=PING_PAUSE_S))[0]:
                try:
                    is_running = (await self._ping(name)).get("is_running")
                except ReplError:
                    is_running = False
                if not is_running and not reply.done():
                    raise self._silence()
            result = _result_of(reply.result())
            return {key: result.get(key) for key in command.result}
        finally:
            del self._replies[name]

    async def _ping(self, about: str) -> Message:
        name, sent_s = secrets.token_hex(8), volume_now_s()
        reply = self._replies[name] = asyncio.get_running_loop().create_future()
        try:
            await self._send({"ping": name, "about": about})
            await asyncio.wait([reply], timeout=FRESH_S)
        finally:
            del self._replies[name]
        # The clock also shows a pause of this process, after which the reply proves nothing.
        if not reply.done() or volume_now_s() - sent_s > FRESH_S:
            raise self._silence()
        return _result_of(reply.result())

    def _silence(self) -> TimedOut:
        return TimedOut(
            f"{self.peer} did not answer about {self._volume}.",
            "its daemon hangs or was restarted, or the connection broke",
            f"replctl status {self._volume}",
        )

    def on_notice(self, text: str) -> None:
        """Handle a notice from the peer."""
        try:
            notice = escaped_strings(json.loads(text))
        except (ValueError, RecursionError):
            return
        match notice:
            case {"reply": str(name)} if name in self._replies and not self._replies[name].done():
                self._replies[name].set_result(notice)
            case _ if len(self._tasks) >= TASKS_MAX:
                pass
            case {"report": dict(report)}:
                self.on_report(report)
            case {"ping": str(name), "about": str(about)} if len(name) <= ID_CHARACTERS_MAX:
                result = {"clock_s": volume_now_s(), "is_running": about in self._running}
                self._post({"reply": name, "result": result})
            case {"call": str(name), "verb": str(verb), "args": dict(args), "clock_s": float(at_s)}:
                if len(name) <= ID_CHARACTERS_MAX and name not in self._running:
                    self._running.add(name)
                    self._tasks.start(self._serve(name, verb, args, at_s), f"answer {self.peer}")

    async def _serve(self, name: str, verb: str, args: Message, clock_s: float) -> None:
        try:
            try:
                reply: Message = {"result": await self._run_here(verb, args, clock_s)}
            except ReplError as error:
                reply = {"error": shortened(error.to_json(), for_steps=_ERROR_STEPS_MAX)}
            await self._send_if_possible({"reply": name, **reply})
        finally:
            self._running.discard(name)

    async def _run_here(self, verb: str, args: Message, clock_s: float) -> Message:
        if not 0 <= volume_now_s() - clock_s <= FRESH_S:
            raise Refused(
                f"A request about {self._volume} was not run by the other node.",
                f"it arrived more than {FRESH_S:g} s late",
                "repeat the command",
                code="CALLER_GONE",
            )
        for kind, handler in self.handlers.items():
            if kind.verb == verb:
                return await handler(kind.from_peer(args))
        what, why = "The other node does not know the request.", "it runs an older release"
        raise Refused(what, why, "upgrade it", code="PEER_TOO_OLD")

    async def _send(self, notice: Message) -> None:
        text = json.dumps(notice, ensure_ascii=False)
        assert len(text) <= NOTICE_CHARACTERS_MAX, "texts are `shortened` before they are sent"
        await self._send_text(text)

    def _post(self, notice: Message) -> None:
        self._tasks.start(self._send_if_possible(notice), f"answer {self.peer}")

    async def _send_if_possible(self, notice: Message) -> None:
        with contextlib.suppress(ReplError):
            await self._send(notice)


def shortened(
    fields: Mapping[str, Any], characters: int = TEXT_CHARACTERS_MAX, for_steps: int = 0
) -> Message:
    """Return `fields` with each text escaped, and cut to at most `characters` in JSON.

    The steps of advice get what its text leaves of that, and `for_steps` more. If they need more
    still, they are left out.
    """

    def cut(text: str) -> str:
        text = text[:characters]
        while len(json.dumps(text, ensure_ascii=False)) > characters + 2:
            text = text[: len(text) * 3 // 4]
        return text

    found = {
        key: cut(value) if isinstance(value, str) else value
        for key, value in escaped_strings(dict(fields)).items()
    }
    advice = [found.get("next"), found.get("next_steps")]
    if len(json.dumps(advice, ensure_ascii=False)) > characters + for_steps:
        found.pop("next_steps", None)
    return found


def _fitted(args: Message) -> Message:
    """Return a call's arguments with their texts cut so that all fit into one notice."""
    texts = sum(isinstance(value, str) for value in args.values())
    return shortened(args, ARGUMENT_CHARACTERS_MAX // max(texts, 1))


def _result_of(reply: Message) -> Message:
    if isinstance(result := reply.get("result"), dict):
        # The clock reading is sent back, so it must be a number and not a long text.
        is_usable = isinstance(result.get("clock_s", 0.0), float)
        return result if is_usable else {}
    raise errors.from_json(
        shortened(conform(ErrorStatus, reply.get("error")), for_steps=_ERROR_STEPS_MAX)
    )
