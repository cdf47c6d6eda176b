"""The requests that a worker has been sent, and has not answered yet."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

from repl.api.commands import MetadataDump, Status
from repl.messages import errors
from repl.messages.errors import ReplError
from repl.messages.sanitize import escaped_strings
from repl.node.ipc import Channel, Message
from repl.node.supervisor.workers.silence import silent_error


@dataclass(frozen=True, slots=True)
class _Request:
    reply: asyncio.Future[Message]
    verb: str


class PendingRequests:
    """Numbers one volume's requests, and hands each reply to its caller.

    take_status: takes the result of a `Status`, and returns what the caller gets.
    """

    def __init__(self, volume: str, take_status: Callable[[Message], Message]) -> None:
        self._volume = volume
        self._take_status = take_status
        self._numbers = count(1)
        self._pending: dict[int, _Request] = {}

    async def send(
        self, channel: Channel, verb: str, args: Message, until_s: float, caller_fd: int | None
    ) -> Message:
        """Return the result of a request, with its text escaped. Raises the worker's error."""
        number = next(self._numbers)
        request = _Request(asyncio.get_running_loop().create_future(), verb)
        self._pending[number] = request
        try:
            message = {"kind": "request", "id": number, "verb": verb, "args": args}
            # Either process may be paused from here on, and resume after the caller has turned to
            # the other node. Send the caller's socket and deadline, so that the worker can check.
            caller_fds = () if caller_fd is None else (caller_fd,)
            message |= {"until_s": until_s, "needs_caller": bool(caller_fds)}
            if not channel.send(message, *caller_fds):
                raise silent_error(self._volume, "its worker process accepts no more messages")
            result = await request.reply
        finally:
            self._pending.pop(number, None)
        # The metadata dump has several lines and escapes each one itself.
        # A status was escaped when it arrived.
        is_escaped = verb in (MetadataDump.verb, Status.verb)
        return result if is_escaped else dict(escaped_strings(result))

    def on_reply(self, number: int, message: Message) -> bool:
        """Hand a reply to its caller. Return whether it has brought a status."""
        request = self._pending.pop(number, None)
        if request is None or request.reply.done():
            return False
        reply = request.reply
        match message:
            case {"ok": True, "result": dict(result)} if request.verb == Status.verb:
                # Take it now: by the time its caller resumes, a newer one may have arrived.
                reply.set_result(self._take_status(result))
                return True
            case {"ok": True, "result": dict(result)}:
                reply.set_result(result)
            case {"ok": False, "error": dict(error)}:
                reply.set_exception(errors.from_json(escaped_strings(error)))
            case _:
                reply.set_exception(ReplError(f"{self._volume}: its worker's reply has no result"))
        return False

    def on_end(self) -> None:
        """Fail the requests of a worker that has ended."""
        what = "its worker process ended; it is unknown whether the command was run"
        for request in self._pending.values():
            if not request.reply.done():
                request.reply.set_exception(silent_error(self._volume, what))
        self._pending.clear()
