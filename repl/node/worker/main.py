"""`python -m repl.node.worker`: the process that owns one volume.

With one process per volume, the load, bugs and crashes of one volume do not affect the others. The
supervisor starts the worker with only one end of a channel, and the worker dies with the
supervisor.

The worker turns channel messages into calls of `ServedVolume`. It pushes its status regularly,
which also serves as its heartbeat. An unexpected exception ends the process with a traceback. The
supervisor then restarts it, and it recovers as from any crash.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import contextlib
import gc
import logging
import os
import socket
import sys
import threading
import time
import traceback
from functools import partial
from typing import Any, NoReturn

from nbdserver import terms
from nbdserver.linux.memory import use_one_heap
from nbdserver.linux.process import become_io_flusher, die_with_parent
from repl.api.commands import COMMANDS, caller_gone
from repl.api.schema import VolumeStatus
from repl.api.status import is_connected, is_in_sync
from repl.core.rest import ROUND_S
from repl.messages.errors import Refused, ReplError
from repl.messages.events import ERROR, INFO, WARNING, Note
from repl.messages.sanitize import escaped, printable
from repl.node import signals
from repl.node.caller import Caller
from repl.node.ipc import Channel, Message, MessageTooBig
from repl.node.tasks import Tasks
from repl.node.worker import commands, forker
from repl.node.worker.clients import NegotiatedClient
from repl.node.worker.datapath.lane.event_loop import new_watched_loop
from repl.node.worker.failover_link import FailoverLink, ailments_in
from repl.node.worker.holder_tls import HolderTls
from repl.node.worker.volume import ServedVolume
from repl.node.worker_settings import WorkerSettings

HEARTBEAT_S = 0.5
#: A volume is quiet when its status shows no progress, and it has been unused this long.
QUIET_AFTER_S = 2.0
#: The garbage collector's threshold for generation 0. It is high because requests allocate many
#: objects but create no reference cycles.
YOUNG_OBJECTS_MAX = 20_000
#: Longer log lines are cut, to fit into one message of the channel.
LINE_CHARACTERS_MAX = 16_000
EXIT_BUG = 70
EXIT_METADATA = 71


class Worker:
    """The worker's end of the channel, which dispatches the supervisor's messages."""

    def __init__(self, loop: asyncio.AbstractEventLoop, sock: socket.socket) -> None:
        self._loop = loop
        self._channel = Channel(sock, loop, self._on_message, self._on_close)
        self._volume: ServedVolume | None = None
        self._tasks = Tasks()
        self._holder_tls = HolderTls(loop)
        self._push_scheduled = False
        #: The heartbeat's interval while the volume is quiet, as the supervisor allows it.
        self._quiet_s = HEARTBEAT_S
        self._is_quiet = False
        #: Quiet, and healthy too.
        self._is_at_rest = False
        #: At rest, the requests for the arbiter show the supervisor that this process runs.
        self._is_resting = False
        self._beat: asyncio.TimerHandle | None = None
        self.finished: asyncio.Future[int] = loop.create_future()

    def _on_close(self, _reason: str) -> None:
        # The supervisor has died. Exit at once, as if the node had crashed.
        os._exit(0)

    def _on_message(self, message: dict[str, Any], fds: list[int]) -> None:
        kind = message["kind"]
        if kind == "settings":
            settings = WorkerSettings.from_message(message)
            self._open(settings, message.get("notice", ""), fds.pop() if fds else None)
            return
        volume = self._volume
        assert volume is not None, "settings come first"
        if kind == "request":
            self._tasks.start(self._reply(volume, message, fds.pop() if fds else None), kind)
        elif not fds and kind in ("client", "peer", "holder"):
            # This process is out of descriptors, so the message arrived without its socket.
            self._event(Note(ERROR, f"a {kind} connection was lost: out of file descriptors"))
        elif kind == "client":
            sock = socket.socket(fileno=fds.pop(0))
            # For a TLS client, `sock` carries the plaintext and `wire` is its own connection.
            wire = socket.socket(fileno=fds.pop(0)) if fds else None
            agreed = terms.from_json(message["agreed"])
            leftover = base64.b64decode(message["leftover"])
            name, primary_only = message["peer_name"], message.get("primary_only", True)
            client = NegotiatedClient(sock, wire, agreed, leftover, name, primary_only)
            if holder := message.get("holder"):
                client = client._replace(holder=(holder[0], holder[1]))
            if "opening" in message:
                client = self._holder_tls.take_over(message["opening"], client)
            volume.take_client(client)
        elif kind == "holder":
            wire = socket.socket(fileno=fds.pop(0))
            self._holder_tls.begin(message, wire, socket.socket(fileno=fds.pop(0)))
        elif kind == "peer":
            sock = socket.socket(fileno=fds.pop(0))
            volume.take_peer(
                sock, message.get("from", ""), forwards=bool(message.get("forwarding"))
            )
        elif kind in ("register", "cluster"):
            volume.take_register_result(message)
        elif kind == "ailments":
            self._quiet_s = max(HEARTBEAT_S, message.get("quiet_s", 0))
            volume.take_standing_notice(message.get("notice", ""))
            volume.take_ailments(ailments_in(message))
        elif kind == "rest":
            volume.take_rest(message)
        elif kind == "leave-path":
            volume.leave_path(message["peer"], message["remote"])
        elif kind == "reconfigure":
            volume.reconfigure(WorkerSettings.from_message(message))
        elif kind == "stop":
            self._tasks.start(self._stop(volume, resume=bool(message.get("resume"))), kind)
        else:
            raise AssertionError(f"the supervisor sent an unknown message {kind!r}")

    def _open(self, settings: WorkerSettings, notice: str, arming_fd: int | None) -> None:
        self._volume = ServedVolume(
            self._loop,
            settings,
            on_change=self._push_soon,
            on_event=self._event,
            on_watch_fd=self._send_watch_fd,
            on_fatal=self._fatal,
            failover_link=FailoverLink(self._send_for_failover, arming_fd),
        )
        self._volume.take_standing_notice(notice)
        self._volume.open()
        self._heartbeat()

    async def _reply(
        self, volume: ServedVolume, message: dict[str, Any], caller_fd: int | None
    ) -> None:
        reply = {"kind": "reply", "id": message["id"]}
        try:
            outcome = {"ok": True, "result": await self._run_command(volume, message, caller_fd)}
        except ReplError as error:
            outcome = {"ok": False, "error": error.to_json()}
        try:
            self._channel.send(reply | outcome)
        except MessageTooBig as error:
            failure = ReplError("The result is too long to be passed on.", str(error))
            self._channel.send(reply | {"ok": False, "error": failure.to_json()})

    async def _run_command(
        self, volume: ServedVolume, message: dict[str, Any], caller_fd: int | None
    ) -> dict[str, Any]:
        """Run a command and return its result. Raises ReplError.

        `caller_fd` is the caller's connection, for a command that must not run once the caller has
        disconnected or timed out.
        """
        verb = message["verb"]
        command = COMMANDS[verb](**message["args"])
        if caller_fd is None:
            if not message.get("needs_caller"):
                return await commands.run(volume, command)
            raise Refused(
                f"{verb} was not run.",
                "the worker is out of file descriptors, and cannot check that the client waits",
                "close NBD clients or raise the limit on open files (LimitNOFILE), then retry",
                code="CALLER_GONE",
            )
        with contextlib.closing(Caller(caller_fd, message["until_s"])) as caller:
            if caller.is_waiting():
                try:
                    return await commands.run(volume, command, caller.is_waiting)
                except Refused:
                    if caller.is_waiting():
                        raise
            raise caller_gone(verb)

    async def _stop(self, volume: ServedVolume, *, resume: bool) -> None:
        await volume.stop(resume=resume)
        self._channel.send({"kind": "status", "volume": volume.status()})
        await self._channel.drained()
        if not self.finished.done():
            self.finished.set_result(0)

    def _heartbeat(self) -> None:
        if self._volume is not None:
            self._volume.poll()
        self._beat = None
        self._push()
        self._beat = self._loop.call_later(self._beat_s, self._heartbeat)

    @property
    def _beat_s(self) -> float:
        return ROUND_S if self._is_resting else self._quiet_s if self._is_quiet else HEARTBEAT_S

    def _send_for_failover(self, message: Message) -> None:
        def send_after_turn() -> None:
            # A change in the same turn, such as the end of the lease, makes the request urgent.
            may_wait = self._is_at_rest and not self._push_scheduled
            self._channel.send(message | {"may_wait": may_wait})

        if self._is_at_rest and message["kind"] == "register":
            self._loop.call_soon(send_after_turn)
        else:
            self._channel.send(message)

    def _push_soon(self) -> None:
        if not self._push_scheduled:
            self._push_scheduled = True
            self._loop.call_soon(self._push)

    def _push(self) -> None:
        self._push_scheduled = False
        if self._volume is None:
            return
        before_s, rest = self._beat_s, self._volume.rest_report()
        self._is_resting = bool(rest.get("is_resting"))
        if self._channel.queued < 4:
            status = self._volume.status()
            self._is_quiet = self._volume.unused_s >= QUIET_AFTER_S and _stands_still(status)
            self._is_at_rest = self._is_quiet and _is_healthy(status)
            if self._volume.is_open:
                self._volume.require_open().activity.is_quiet = self._is_quiet
            takes = {"takes_settings": True, "takes_ailments": True, "takes_holder_tls": True}
            self._channel.send({"kind": "status", "volume": status} | takes | rest)
        if self._beat_s < before_s and self._beat is not None:
            self._beat.cancel()
            self._beat = self._loop.call_later(HEARTBEAT_S, self._heartbeat)

    def _event(self, note: Note) -> None:
        event = {"time_s": time.time(), **note._asdict()}
        self._channel.send({"kind": "event", "event": event})

    def log(self, level: str, text: str) -> None:
        """Send one line to the supervisor's log. Any thread may call this."""
        with contextlib.suppress(RuntimeError):  # the loop is closed: the process is ending
            self._loop.call_soon_threadsafe(self._event, Note(level, text[:LINE_CHARACTERS_MAX]))

    def _send_watch_fd(self, fd: int) -> None:
        # This is not a cluster's witness. Earlier releases know the message by that name.
        self._channel.send({"kind": "witness"}, fd)

    def _fatal(self, reason: str) -> None:
        _exit(EXIT_METADATA, f"worker: stopping the volume: {escaped(reason)}")


def _stands_still(status: VolumeStatus) -> bool:
    """Return whether nothing runs whose progress the status shows."""
    verify, fitness = status.get("verify"), status["fitness"]
    return (
        (is_in_sync(status) or not any(map(is_connected, status["peers"])))
        and not (fitness["ailments"] or fitness["disk_wait_s"] or status["pending_requests"])
        and not (status.get("move") or status.get("growth"))
        and not (verify and verify["run"] and verify["run"]["state"] == "running")
    )


def _is_healthy(status: VolumeStatus) -> bool:
    failover = status.get("failover")
    return is_in_sync(status) and (failover is None or failover["has_lease"])


class _SupervisorLog(logging.Handler):
    """A handler that forwards library log records to the supervisor for formatting and escaping."""

    def __init__(self, worker: Worker) -> None:
        super().__init__(logging.WARNING)
        self._worker = worker

    def emit(self, record: logging.LogRecord) -> None:
        self._worker.log(ERROR if record.levelno >= logging.ERROR else WARNING, self.format(record))


def exit_on_bug(error: BaseException) -> NoReturn:
    """Print the traceback of a bug and exit at once, before another write can be acknowledged."""
    # Indented parts are stack frames. The others hold messages, which may quote a peer.
    parts = (
        printable(part.rstrip()) if part.startswith("  ") else escaped(part.strip())
        for part in traceback.format_exception(error)
    )
    _exit(EXIT_BUG, "\n".join(parts))


def _exit(status: int, message: str) -> NoReturn:
    """Write `message` to stderr and end the process, even if stderr is a closed terminal."""
    try:
        print(message, file=sys.stderr, flush=True)
    finally:
        os._exit(status)


def _loop_exception(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    error = context.get("exception")
    exit_on_bug(error if error is not None else RuntimeError(str(context.get("message"))))


def main(argv: list[str] | None = None) -> int:
    """Run until the supervisor sends `stop` or dies. Return the exit status."""
    parser = argparse.ArgumentParser(prog="repl.node.worker")
    parser.add_argument("--channel-fd", type=int, required=True)
    parser.add_argument("--lifeline-fd", type=int, help="be the forker of many workers")
    arguments = parser.parse_args(argv)
    die_with_parent()  # If the parent has died already, EOF on the channel reveals that.
    if arguments.lifeline_fd is not None:
        arguments.channel_fd = forker.serve(arguments.channel_fd, arguments.lifeline_fd)
    # A local device's write-back waits for this process. The threads inherit the mark.
    with contextlib.suppress(OSError):
        become_io_flusher()
    use_one_heap()
    # Objects created at import live forever, so exclude them from garbage collection.
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS_MAX, 20, 20)
    gc.enable()
    # Only the supervisor acts on a signal to the process group. It then stops the worker itself.
    ignored = signals.IGNORED | signals.STOP
    signals.block(ignored)
    loop = new_watched_loop()
    asyncio.set_event_loop(loop)
    loop.set_exception_handler(_loop_exception)
    threading.excepthook = lambda failure: exit_on_bug(failure.exc_value or failure.exc_type())
    worker = Worker(loop, socket.socket(fileno=arguments.channel_fd))
    logging.getLogger().addHandler(_SupervisorLog(worker))
    logging.captureWarnings(True)
    signals.report(ignored, partial(worker.log, INFO))
    try:
        return loop.run_until_complete(worker.finished)
    finally:
        with contextlib.suppress(RuntimeError):
            loop.close()
