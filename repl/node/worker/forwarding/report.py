"""What an operator sees of a gateway: its part of the status, and its events."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from repl.api.problems import problem_status
from repl.api.schema import ClientStatus, ClosedClientsStatus, ForwardingStatus, ProblemStatus
from repl.core.forwarding.effects import CloseReason
from repl.core.forwarding.gateway import GatewayRoute
from repl.core.model.timeouts import Timeouts
from repl.messages.events import Note, event
from repl.messages.settings import change_setting, for_either_kind, restart_in_turn
from repl.messages.steps import Advice, Step
from repl.node.clock import volume_now_s
from repl.node.worker.forwarding.backend import ForwardingBackend
from repl.node.worker_settings import WorkerSettings

#: A longer wait for a primary gets an event. A planned switch takes less.
WAIT_REPORTED_S: Final = 2.0
CLIENTS_SHOWN: Final = 32

_WHY_CLOSED: Final[Mapping[CloseReason, str]] = {
    CloseReason.DATA_LOST: (
        "a replica was promoted with --lose-data, and may lack data that they saw"
    ),
    CloseReason.ROLLED_BACK: "the volume was rolled back to a snapshot",
    CloseReason.HISTORY_LOST: "the primary lacks writes that they saw, as after a split-brain",
    CloseReason.SUPERSEDED: (
        "another client may have begun to write on {peer} while the nodes were apart, "
        "and may have taken their place"
    ),
    CloseReason.OVERWRITTEN: (
        "a client on {peer} may have written over one of their unanswered writes "
        "while the nodes were apart"
    ),
    CloseReason.CANNOT_FORWARD: "this node is not primary, and {peer} takes no forwarded requests",
}


class GatewayReport:
    """The status and the events of one gateway."""

    def __init__(
        self,
        settings: WorkerSettings,
        backend: ForwardingBackend,
        timeouts: Timeouts,
        on_event: Callable[[Note], None],
    ) -> None:
        self._name = settings.volume.name
        self._node = settings.node
        self._peer = "the peer" if settings.peer is None else settings.peer.name
        self._backend = backend
        self._on_event = on_event
        #: Why the last link ended or did not come about. Empty once one works.
        self.link_failure = ""
        #: A client that came before the first route might be closed for a writer that it missed.
        self._accepts_from_s = volume_now_s() + timeouts.meeting_s
        self._route = GatewayRoute.WAITING
        self._waiting_since_s: float | None = None
        self._is_wait_reported = False
        self._refusal_code = ""
        self._closed: Counter[str] = Counter()
        self._last_closed: ClosedClientsStatus | None = None

    def on_peer_changed(self, name: str) -> None:
        self._peer = name

    def update(self) -> None:
        """Emit the events for what has changed. Call it several times a second."""
        route, now_s = self._current_route(), volume_now_s()
        if route is not GatewayRoute.WAITING:
            self._accepts_from_s = 0.0
        if route is GatewayRoute.PEER and self._route is not route:
            self._emit("FORWARDING_STARTED", f"clients on {self._node} are served by {self._peer}")
        self._route = route
        if route is not GatewayRoute.WAITING or not self._backend.gateway.kept:
            self._waiting_since_s, self._is_wait_reported = None, False
        elif self._waiting_since_s is None:
            self._waiting_since_s = now_s
        elif now_s - self._waiting_since_s >= WAIT_REPORTED_S and not self._is_wait_reported:
            self._is_wait_reported = True
            self._emit("FORWARDING_WAITS", f"requests on {self._node} wait: {self._why_waiting()}")
        refusal = self.refusal()
        if refusal is not None and refusal["code"] != self._refusal_code:
            self._emit("FORWARDING_REFUSED", refusal["why"], error=refusal["code"])
        self._refusal_code = "" if refusal is None else refusal["code"]

    def on_closed(self, reason: CloseReason, names: list[str]) -> None:
        """Record that the gateway has closed these clients."""
        if reason is CloseReason.NOT_PRIMARY:
            return  # the ordinary end of a block device's connection
        why = _WHY_CLOSED[reason].format(peer=self._peer)
        self._closed[reason.value] += len(names)
        self._last_closed = {
            "reason": reason.value,
            "why": why,
            "clients": len(names),
            "at_s": time.time(),
        }
        text = f"closed the clients {', '.join(names[:8])}: {why}"
        self._emit("CLIENTS_CLOSED", text, reason=reason.value, clients=len(names))

    def refusal(self) -> ProblemStatus | None:
        """Return why the peer takes no forwarded requests, or None if it may."""
        peer, name, data_path = self._peer, self._name, self._backend.data_path
        hello = None if data_path is None else data_path.volume.peer_hello
        if hello is not None and hello.forwards is None:
            return problem_status(
                "PEER_TOO_OLD",
                f"{peer} runs an older repld (version {hello.protocol} of the peer protocol, "
                "without forwarding)",
                Advice(
                    Step(f"upgrade {peer}", node=peer), "until then, connect clients to the primary"
                ),
            )
        if hello is not None and not hello.forwards:
            return problem_status(
                "EXPORT_DIFFERS",
                f'{name} has export = "any" on {self._node}, but not on {peer}',
                for_either_kind(
                    Step(command=restart_in_turn(name)),
                    change_setting(name, "export", "any", is_in_catalogue=False, node=peer),
                ),
            )
        if self._backend.gateway.has_declined:
            return problem_status(
                "EXPORT_DIFFERS",
                f"{name} on {peer} is another volume: its id or its size differs",
                Step(command=f"replctl status {name}", where="both nodes"),
            )
        return None

    def status(self, is_stopping: bool) -> ForwardingStatus:
        """Return the field `forwarding` of the volume's status."""
        backend, gateway = self._backend, self._backend.gateway
        route, now_s, since_s = self._current_route(), volume_now_s(), self._waiting_since_s
        ordered = sorted(backend.clients.items(), key=lambda each: (not each[1], each[0].peer_name))
        clients: list[ClientStatus] = [
            {"name": connection.peer_name, "route": route.value, "primary_only": pinned}
            for connection, pinned in ordered[:CLIENTS_SHOWN]
        ]
        is_waiting = route is GatewayRoute.WAITING
        return {
            "route": route.value,
            "to": {GatewayRoute.HERE: self._node, GatewayRoute.PEER: self._peer}.get(route),
            "accepts": not is_stopping and (not is_waiting or now_s >= self._accepts_from_s),
            "refusal": self.refusal(),
            "waiting_s": now_s - since_s if is_waiting and since_s is not None else None,
            "waits_for": self._why_waiting() if is_waiting else None,
            "clients": clients,
            "primary_only_clients": sum(backend.clients.values()),
            "peer_clients": gateway.peer_clients if route is GatewayRoute.HERE else 0,
            "kept_requests": len(gateway.kept),
            "kept_bytes": sum(connection.bytes_in_flight for connection in backend.clients),
            "forwarded_requests_total": gateway.forwarded_total,
            "replayed_requests_total": gateway.replayed_total,
            "closed_total": dict(self._closed),
            "last_closed": self._last_closed,
        }

    def _current_route(self) -> GatewayRoute:
        gateway = self._backend.gateway
        if not gateway.term:
            return gateway.route
        # A primary takes the last steps towards serving only when a request needs them.
        return GatewayRoute.WAITING if gateway.is_held_for_peer else GatewayRoute.HERE

    def _why_waiting(self) -> str:
        gateway = self._backend.gateway
        if not gateway.is_linked:
            failure = f" ({self.link_failure})" if self.link_failure else ""
            return f"there is no forwarding link to {self._peer}{failure}"
        if gateway.term:
            return f"{self._peer} has not yet said which of its writes are unanswered"
        if gateway.is_offered:
            return f"{self._peer} has not yet finished the requests of an earlier link"
        return "neither node is primary"

    def _emit(self, code: str, text: str, **fields: Any) -> None:
        self._on_event(event(code, text, fields))
