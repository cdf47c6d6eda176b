"""The worker's end of the channel: what it does with messages, whatever the volume is."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import Any

import pytest

from repl.api.declaration import Command
from repl.messages.errors import Refused
from repl.node.clock import volume_now_s
from repl.node.ipc import Channel, Message, channel_pair
from repl.node.worker import main
from repl.node.worker_settings import WorkerSettings, WorkerVolume
from tests.support.patience import PATIENCE

DEADLINE_S = 30.0 * PATIENCE


class RecordingVolume:
    """Notes what it is asked, and has nothing else to say."""

    #: Closed while `continue` is carried out, which is refused.
    giver: socket.socket

    def __init__(self, *_loop_and_settings: Any, **_callbacks: Any) -> None:
        self.asked: list[str] = []

    def open(self) -> None:
        """There is nothing to open."""

    def look(self) -> None:
        """There is nothing to see."""

    def status(self) -> Message:
        return {"asked": list(self.asked)}

    async def run(self, command: Command, *_is_wanted: object) -> Message:
        verb = command.verb
        if verb == "continue":
            self.giver.close()
            raise Refused("It waits for its peer.")
        self.asked.append(verb)
        return self.status()


def test_command_is_void_when_its_caller_hung_up_or_it_has_expired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Both processes can stand still with an order between them, for any time."""
    monkeypatch.setattr(main, "ServedVolume", RecordingVolume)
    monkeypatch.setattr(main.commands, "run", RecordingVolume.run)
    ours, theirs = channel_pair()

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        replies: asyncio.Queue[Message] = asyncio.Queue()

        def received(message: Message, _fds: list[int]) -> None:
            if message["kind"] == "reply":
                replies.put_nowait(message)

        channel = Channel(ours, loop, received, lambda _reason: None)
        serving = main.Worker(loop, theirs)
        channel.send(WorkerSettings("alpha", WorkerVolume("r0", 1 << 20, ""), "").to_message())
        giver, connection = socket.socketpair()
        now_s = volume_now_s()

        async def ordered(verb: str, until_s: float, *fds: int) -> Message:
            order = {"kind": "request", "id": 1, "verb": verb, "args": {}, "until_s": until_s}
            channel.send(order | {"needs_caller": verb != "demote"}, *fds)
            return await replies.get()

        async with asyncio.timeout(DEADLINE_S):
            late = await ordered("promote", now_s - 0.1, connection.fileno())
            in_time = await ordered("promote", now_s + DEADLINE_S, connection.fileno())
            RecordingVolume.giver = giver
            given_up = await ordered("continue", now_s + DEADLINE_S, connection.fileno())
            nobodys = await ordered("promote", now_s + DEADLINE_S, connection.fileno())
            # A process that is out of descriptors gets the message without its one.
            unseen = await ordered("promote", now_s + DEADLINE_S)
            taken_back = await ordered("demote", now_s - 0.1)
        connection.close()
        assert {each["error"]["code"] for each in (late, given_up, nobodys)} == {"CALLER_GONE"}
        assert unseen["error"]["code"] == "CALLER_GONE" and "LimitNOFILE" in unseen["error"]["next"]
        assert in_time["result"] == {"asked": ["promote"]}
        assert taken_back["result"] == {"asked": ["promote", "demote"]}
        assert not serving.finished.done()

    # Closed when no loop runs any more: a worker without a supervisor ends its process.
    with contextlib.closing(ours), contextlib.closing(theirs):
        asyncio.run(scenario())
