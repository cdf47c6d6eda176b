"""Permits to continue degraded, which a primary needs to acknowledge writes without its peer.

The primary calls `Provider.ask` repeatedly until it returns a permit. Until then the volume is
frozen. The permit is a text that says who allowed this and why. It is stored in the new generation,
which also records the time, and `status` shows it until the peer is in sync again.

No provider is asked if the peer itself supplies the evidence: it left cleanly, its replica was
replaced, or it has stored that its replica is inconsistent. Nor is one asked if no client request
is waiting for the peer.

If both nodes use one arbiter, its grant takes the place of the provider's permit (see `Failover`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

from repl.core.model.lineage import Origin
from repl.core.model.states import Task
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Waiter
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import reason

_FREEZE = "no permit"
#: The most permits that `status` shows. A node that has run degraded for years can have many.
SHOWN_MAX = 8
#: Origins of the generations whose permits `status` shows.
_SHOWN_ORIGINS = frozenset({Origin.ALONE, Origin.PEER_DEAD, Origin.DATA_LOST})


@dataclass(frozen=True, slots=True)
class PermitRequest:
    """A request to continue without `peer`, valid for one generation only."""

    peer: str
    generation_id: int
    counter: int


class Provider(Protocol):
    """A source of permits to continue degraded."""

    def ask(self, question: PermitRequest) -> str:
        """Return the text of the permit, or "" if there is none yet."""

    def withdraw(self) -> None:
        """Close the request and void any permit for it: the peer is back or was dropped."""


class Manual:
    """The default provider: the primary continues degraded at once.

    This is safe because a disconnected secondary is not promoted without an operator.
    """

    def ask(self, question: PermitRequest) -> str:
        """Grant the permit, since the configuration allows it in advance."""
        return reason("no-answer", peer=question.peer).why

    def withdraw(self) -> None:
        """Do nothing, since this provider keeps no state."""


class AskOperator:
    """The provider for `alone = "ask"`: an operator must permit each generation separately."""

    def __init__(self) -> None:
        self._given: tuple[PermitRequest, str] | None = None

    def ask(self, question: PermitRequest) -> str:
        """Return the permit if an operator gave one for exactly this request."""
        if self._given is None or self._given[0] != question:
            return ""
        return self._given[1]

    def withdraw(self) -> None:
        """Forget the permit, so that it does not apply to the peer's next outage."""
        self._given = None

    def give(self, question: PermitRequest, by: str) -> None:
        """Record an operator's permit for this request."""
        self._given = (question, reason("no-answer-permitted", by=by, peer=question.peer).why)


class Permits(Feature):
    """The open request for a permit, if any, and the freeze that lasts while it is open."""

    poll_time = PollTime.BEFORE_PEERS

    def __init__(self, volume: VolumeState, provider: Provider, writes: ClientWrites) -> None:
        self._writes = writes
        self._volume = volume
        self.provider = provider
        self.question: PermitRequest | None = None
        #: When the freeze began: on the volume's clock, and on the wall clock for display.
        self.since_s = 0.0
        self.since_wall_s = 0
        self._frozen_before_s = 0.0
        #: The number of the `continue` command that waits for its permit to take effect, or 0.
        self._number = 0

    @property
    def frozen_s_total(self) -> float:
        """Total seconds spent frozen waiting for permits since the process started."""
        now = self._volume.now - self.since_s if self.question is not None else 0.0
        return self._frozen_before_s + now

    def permit(self, peer: Peer) -> str:
        """Return the permit to drop a member that timed out, or freeze the volume and return ""."""
        permit = self._without_asking(peer)
        if permit or peer.terms.shares_arbiter:
            return permit
        volume = self._volume
        generation = volume.record.generation
        question = PermitRequest(peer.name, generation.id, generation.counter)
        permit = self.provider.ask(question)
        if not permit:
            if self.question is None:
                self._begin(question)
            self.question = question
            self._volume.hooks.ask_for_polls()
        return permit

    def needs_claim(self, peer: Peer) -> bool:
        """Return whether only the arbiter's grant allows dropping this member."""
        return bool(peer.terms.shares_arbiter) and not self._without_asking(peer)

    def _without_asking(self, peer: Peer) -> str:
        """Return the permit if dropping the member cannot lead to two primaries, else ""."""
        volume = self._volume
        demotes = volume.role_task in (Task.DEMOTING, Task.LEAVING)
        has_stopped_serving = demotes and (
            self._writes.replies.are_suppressed or self._writes.drained
        )
        # With a lease, the member may be overdue although no write waits. A primary that can still
        # reply to any request must ask, because it needs neither lease nor ACK without the member.
        must_ask = bool(volume.lease.length_s) and not has_stopped_serving
        if not must_ask and not self._writes.has_client_waiting(peer, Waiter.WRITE, Waiter.FLUSH):
            return peer.reason("no-answer-needed").why
        if peer.source is not None and peer.source.target_is_inconsistent:
            return peer.reason("peer-inconsistent").why
        return ""

    def _begin(self, question: PermitRequest) -> None:
        volume = self._volume
        self.question = question
        self._volume.hooks.ask_for_polls()
        self.since_s, self.since_wall_s = volume.now, volume.wall_clock_s
        self._writes.freezes.freeze(_FREEZE)
        volume.emit("FROZEN", peer=question.peer, generation=question.counter)
        volume.outbox.changed = True

    def status_fields(self) -> dict[str, Any]:
        return {"permits": standing(self._volume)}

    @property
    def needs_poll(self) -> bool:
        return self.question is not None

    def poll(self) -> None:
        """End the freeze once no request waits for an absent member. Called once a turn."""
        if self.question is None:
            return
        volume = self._volume
        waiting = volume.is_primary and not volume.failed
        if waiting and (
            volume.is_changing_generation
            or any(s.needed_since_s is not None for s in volume.peers.values())
        ):
            return
        question, self.question = self.question, None
        self.provider.withdraw()
        passed_s = volume.now - self.since_s
        self._frozen_before_s += passed_s
        is_back = any(each.name == question.peer for each in volume.members())
        why = volume.reason("peer-is-back" if is_back else "goes-on-alone", peer=question.peer)
        if not waiting:
            why = volume.reason("no-longer-primary")
        told = volume.reason("thawed-because", frozen_s=passed_s, cause=why)
        volume.emit("THAWED", told, frozen_s=round(passed_s, 1))
        number, self._number = self._number, 0
        if number:
            verdict = granted(why) if waiting else refused("VOLUME_BUSY", why)
            volume.answer(number, verdict)
        self._writes.freezes.thaw(_FREEZE)
        volume.outbox.changed = True

    def give(self, number: int, by: str) -> bool:
        """Take an operator's permit. Return True if the permit was given and can now be used.

        The command completes when the permit has taken effect.
        """
        volume, provider = self._volume, self.provider
        refusal = self._refusal()
        if refusal is not None:
            volume.answer(number, refusal)
            return False
        assert self.question is not None and isinstance(provider, AskOperator)
        provider.give(self.question, by)
        volume.emit(
            "ALONE_PERMITTED", by=by, peer=self.question.peer, generation=self.question.counter
        )
        self._number = number
        return True

    def _refusal(self) -> Verdict | None:
        volume = self._volume
        if self.question is None:
            asks = isinstance(self.provider, AskOperator)
            if any(peer.terms.shares_arbiter for peer in volume.peers.values()):
                return refused("CONTINUE_NOT_NEEDED", volume.reason("arbiter-decides"))
            why = volume.reason("nothing-waits" if asks or not volume.is_primary else "never-asks")
            return refused("CONTINUE_NOT_NEEDED", why)
        if self._number:
            return refused("VOLUME_BUSY", reason("permit-pending"))
        return None


def standing(volume: VolumeState) -> list[dict[str, Any]]:
    """Return the permits that are still relevant, newest first, at most `SHOWN_MAX`.

    A permit is relevant until all configured peers have been in the in-sync set again.
    """
    record = volume.record
    peers = {known.node_id for known in record.peers if known.name in volume.peers}
    found: list[dict[str, Any]] = []
    for entry in record.lineage:
        if len(found) == SHOWN_MAX or (peers and peers <= set(entry.members)):
            break
        if entry.origin in _SHOWN_ORIGINS:
            found.append(
                {
                    "generation": entry.counter,
                    "kind": entry.origin.value,
                    "at_s": entry.made_at_s,
                    "permit": entry.permit,
                    "answered": entry.answered,
                }
            )
    return found
