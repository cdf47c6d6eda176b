"""The worker's side of failover: the core's messages to the supervisor, and the results back."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from repl.core.model.failover import (
    Arming,
    FailoverMessage,
    LogPosition,
    Notice,
    PacemakerView,
    RegisterRequest,
    RegisterResult,
)
from repl.core.model.fitness import Ailment
from repl.messages.steps import Advice
from repl.node import arming_memory
from repl.node.ipc import Message
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker_settings import WorkerSettings
from repl.system.boot import boot_id


class FailoverLink:
    """The link of one worker. `arming_fd` is None if the supervisor keeps no arming."""

    def __init__(self, send: Callable[[Message], object], arming_fd: int | None) -> None:
        self._send = send
        self._arming_fd = arming_fd
        self._kept: arming_memory.KeptArming | None = None
        #: Counts the cores of this worker. Each numbers its requests from 1.
        self._core = 0

    def inherited_arming(self, settings: WorkerSettings) -> Arming | None:
        """Return the arming that the previous core left, perhaps in an earlier daemon.

        The worker must hold the replica's files, so that no earlier worker still writes the arming.
        """
        if self._kept is None:
            self._kept = arming_memory.KeptArming(
                settings.run_dir, settings.volume.name, settings.failover, boot_id()
            )
        own = None if self._arming_fd is None else arming_memory.load(self._arming_fd)
        return own or self._kept.load()

    def for_new_core(self) -> Callable[[FailoverMessage], None]:
        """Return the handler of a new core's messages. Results for earlier cores are dropped."""
        self._core += 1
        return partial(self._on_message, self._core)

    def _on_message(self, core: int, message: FailoverMessage) -> None:
        if isinstance(message, Arming):
            if self._kept is not None:
                self._kept.store(message)
            if self._arming_fd is not None:
                arming_memory.store(self._arming_fd, message)
        elif isinstance(message, Notice):
            self._send({"kind": "notice", "peer": message.peer, "text": message.text})
        else:
            # Released supervisors know a request for Pacemaker by this name.
            kind = "register" if isinstance(message, RegisterRequest) else "cluster"
            self._send({"kind": kind, "core": core, "request": message._asdict()})

    def on_result(self, data_path: DataPath | None, message: Message) -> None:
        """Pass the supervisor's `register` or `cluster` message to the core that asked."""
        if data_path is None or message["core"] != self._core:
            return
        if message["kind"] == "register":
            fields = message["result"]
            remedy = {"next": fields.get("remedy"), "next_steps": message.get("remedy_steps")}
            result = RegisterResult(**{**fields, "remedy": Advice.from_json(remedy)})
            if result.position is not None:  # JSON has made a list of it
                result = result._replace(position=LogPosition(*result.position))
            data_path.register_done(result)
        else:
            data_path.pacemaker_done(PacemakerView(**message["result"]))


def ailments_in(message: Message) -> list[Ailment]:
    """Return the ailments that the supervisor reports. One of an earlier release sends no steps."""
    listed = message["ailments"]
    steps = message.get("next_steps") or [None] * len(listed)
    return [
        Ailment(code, why, Advice.from_json({"next": text, "next_steps": own}))
        for (code, why, text), own in zip(listed, steps, strict=True)
    ]
