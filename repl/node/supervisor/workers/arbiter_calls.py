"""A worker's requests to the node's arbiter, which is etcd or Pacemaker."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from repl.core.model.failover import (
    PacemakerRequest,
    PacemakerView,
    RegisterRequest,
    RegisterResult,
)
from repl.node.ipc import Channel, Message

#: Starts a request to the arbiter, and calls back with its result. The flag says that it may wait.
ServeRegister = Callable[[RegisterRequest, Callable[[RegisterResult], object], bool], None]
ServePacemaker = Callable[[PacemakerRequest, Callable[[PacemakerView], object]], None]


class ArbiterCalls:
    """Passes one volume's requests to the arbiter, and their results back to the worker."""

    def __init__(self) -> None:
        self._serve_register: ServeRegister | None = None
        self._serve_pacemaker: ServePacemaker | None = None

    def use_etcd(self, serve: ServeRegister) -> None:
        self._serve_register = serve

    def use_pacemaker(self, serve: ServePacemaker) -> None:
        self._serve_pacemaker = serve

    @property
    def is_pacemaker(self) -> bool:
        return self._serve_pacemaker is not None

    def ask_register(self, channel: Channel, core: int, request: Message, may_wait: bool) -> None:
        assert self._serve_register is not None, "only a worker with an arbiter asks"
        reply = partial(_send_result, channel, "register", core)
        self._serve_register(RegisterRequest(**request), reply, may_wait)

    def ask_pacemaker(self, channel: Channel, core: int, request: Message) -> None:
        assert self._serve_pacemaker is not None, "only a worker under Pacemaker asks"
        reply = partial(_send_result, channel, "cluster", core)
        self._serve_pacemaker(PacemakerRequest(**request), reply)


def _send_result(
    channel: Channel, kind: str, core: int, result: RegisterResult | PacemakerView
) -> None:
    fields = result._asdict()
    message: Message = {"kind": kind, "core": core, "result": fields}
    if isinstance(result, RegisterResult):
        # A worker of an earlier release takes `result` as it is, and knows the remedy as text.
        fields["remedy"] = str(result.remedy)
        message["remedy_steps"] = result.remedy.to_json()["next_steps"]
    channel.send(message)
