"""An arbiter that grants a claim when the peer is known to be disarmed, as Pacemaker can show.

The peer is disarmed if it was fenced, if its volume was stopped, or if it says so in a note. It
arms again only after this node has allowed that, and this node forgets its evidence first. The
rules are in `docs/internals/pacemaker.md`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from repl.core.failover.arbiter import Claim, Claimant
from repl.core.model.failover import (
    Arming,
    Blocker,
    FailoverPolicy,
    PacemakerRequest,
    PacemakerView,
)
from repl.core.model.states import AGREED
from repl.core.model.verdict import refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields
from repl.messages.wording.reasons import Reason

#: The time between two reads: in a pair that is in sync and armed; while the peer is away; while a
#: node may be waiting for the result. Each read runs programs of Pacemaker.
SETTLED_INTERVAL_S: Final = 5.0
APART_INTERVAL_S: Final = 2.0
EAGER_INTERVAL_S: Final = 0.4
#: How long reads stay eager after the peer was last in sync, or has connected.
EAGER_FOR_S: Final = 30.0
#: After this time without a result, the request is repeated.
REQUEST_TIMEOUT_S: Final = 10.0

#: A note is one of these words, a colon, and the primary's token.
ASK, YES, NO = "ask", "yes", "no"


@dataclass(frozen=True, slots=True)
class _Awaited:
    number: int
    began_s: float
    #: The number of the agreed connection on which the request was made, or 0.
    connection: int


@dataclass(frozen=True, slots=True)
class _Probe:
    """A ping that was sent after `view` was read, both on one connection."""

    view: PacemakerView
    connection: int
    ping: int


class FenceArbiter:
    """The `Arbiter` for Pacemaker. `inherited` is the last `Arming` of the previous worker."""

    def __init__(
        self,
        volume: VolumeState,
        claimant: Claimant,
        policy: FailoverPolicy,
        inherited: Arming | None,
    ) -> None:
        self._volume = volume
        self._claimant = claimant
        self._policy = policy
        self._peer = next(iter(volume.peers.values()), None)
        self.is_armed = self.is_paused = False
        self.checked_s = -math.inf
        self._unarmed_why = "it has not been in sync with its peer since the volume was started"
        #: The count of the peer's stops, and how many of them the peer is known to have outlived.
        self._stops = self._outlived_stops = 0
        #: The connections on which this node let its peer arm, and on which the peer let this one.
        self._allowed_on = self._was_allowed_on = 0
        self._probe: _Probe | None = None
        self._error = ""
        self._number = 0
        self._awaited: _Awaited | None = None
        self._read_at_s = -math.inf
        self._eager_until_s = volume.now + EAGER_FOR_S
        self._last_connection = 0
        #: On a primary that waits for a grant: the token of its question, and when it began.
        self._token = ""
        self._asked_s = 0.0
        #: On its peer: the token of the last question, and the note that answers it.
        self._their_token = self._answer = ""
        self._published = ""
        if inherited is not None and inherited.node_id == volume.record.node_id:
            self.is_armed, self._outlived_stops = inherited.is_armed, inherited.serial
        self._remember()

    # Requests.

    def tick(self) -> None:
        volume, peer, awaited = self._volume, self._peer, self._awaited
        if peer is None:
            return
        if awaited is not None and volume.now - awaited.began_s > REQUEST_TIMEOUT_S:
            self.on_view(
                PacemakerView(awaited.number, error="repld's main process does not respond")
            )
        connection = _agreed_connection(peer)
        if self._is_in_touch(peer) or connection != self._last_connection:
            self._eager_until_s, self._last_connection = volume.now + EAGER_FOR_S, connection
        self._arm_if_allowed(peer)
        self._claim(peer)
        is_due = volume.now - self._read_at_s >= self._interval_s(peer)
        if self._awaited is None and (is_due or self._note() != self._published):
            self._read(peer)

    def refresh(self) -> None:
        self._read_at_s = -math.inf
        if self._awaited is None and self._peer is not None:
            self._read(self._peer)

    def _interval_s(self, peer: Peer) -> float:
        must_allow = _agreed_connection(peer) not in (0, self._allowed_on)
        if not (must_allow and peer.terms.shares_arbiter) and self._is_in_touch(peer):
            return SETTLED_INTERVAL_S
        is_eager = self._volume.now < self._eager_until_s and not self._error
        return EAGER_INTERVAL_S if is_eager or self._token else APART_INTERVAL_S

    def _is_in_touch(self, peer: Peer) -> bool:
        silent_s = self._volume.now - peer.heard_s
        return peer.is_established and silent_s < self._policy.lease_s / 2

    def _note(self) -> str:
        return f"{ASK}:{self._token}" if self._token else self._answer

    def _read(self, peer: Peer) -> None:
        volume = self._volume
        self._number += 1
        self._read_at_s, self._published = volume.now, self._note()
        self._awaited = _Awaited(self._number, volume.now, _agreed_connection(peer))
        # An unarmed node could not use the fencing.
        is_overdue = bool(self._token) and volume.now - self._asked_s >= self._policy.fence_after_s
        request = PacemakerRequest(
            self._number, peer.name, self._published, is_overdue and self.is_armed
        )
        volume.outbox.add_message(request)

    def on_view(self, view: PacemakerView) -> None:
        """Handle the end of a `PacemakerRequest`."""
        awaited, peer = self._awaited, self._peer
        if awaited is None or peer is None or awaited.number != view.number:
            return
        self._awaited, self.checked_s = None, awaited.began_s
        self._volume.outbox.changed |= view.error != self._error
        self._error = view.error
        if view.error:
            return
        self._stops = view.stops
        if awaited.connection and awaited.connection == _agreed_connection(peer):
            self._send_probe(peer, view)
        word, _, token = view.note.partition(":")
        self._claim(peer, answer=word if token == self._token else "")
        self._consider_question(peer, token if word == ASK else "")

    # The fence rule.

    @property
    def is_peer_stopped(self) -> bool:
        """Whether the peer was fenced or stopped, and neither node has moved on before that."""
        return self.is_armed and self._stops > self._outlived_stops

    def _claim(self, peer: Peer, answer: str = "") -> None:
        """On a primary that has lost its member: use a grant, or ask for one."""
        volume, claimant = self._volume, self._claimant
        if claimant.wanted_claim() is not Claim.CONTINUE:
            self._token = ""
        elif self.is_peer_stopped:
            self._token = ""
            claimant.on_claim_granted(Claim.CONTINUE, peer.reason("peer-stopped"))
        elif not self._token:
            self._token, self._asked_s = f"{volume.random_id():x}", volume.now
            if peer.is_established:
                claimant.on_claim_started()  # the peer ignores a question while it is in sync
        elif answer == YES:
            self._token = ""
            claimant.on_claim_granted(Claim.CONTINUE, peer.reason("peer-consented"))
        elif answer == NO:
            self._token = ""
            self.disarm(f"{peer.name} has continued without it")
            claimant.on_peer_claimed(has_moved_on=False)

    # The consent rule.

    def _consider_question(self, peer: Peer, token: str) -> None:
        """Answer the primary's question, if it asks one. Otherwise withdraw the last answer."""
        volume, record = self._volume, self._volume.record
        if not token:
            self._their_token = self._answer = ""
        if token in ("", self._their_token) or self._is_in_touch(peer):
            return
        if volume.is_changing_role or volume.is_changing_generation or self.is_peer_stopped:
            return  # the question of a stopped primary is out of date
        is_barred = record.fresh or record.inconsistent or record.outdated
        if record.alone and not is_barred:
            if volume.is_primary or volume.is_sole_survivor:
                self._their_token, self._answer = token, f"{NO}:{token}"
        elif not volume.is_primary:
            self._consent(peer, token)

    def _consent(self, peer: Peer, token: str) -> None:
        volume = self._volume
        self._their_token, self._answer = token, ""
        # The peer may have allowed the arming on this connection, before it asked.
        peer.drop("it continues without this node")
        self.disarm(f"it lets {peer.name} continue without it")
        if not volume.record.fresh:
            self._claimant.on_peer_claimed(has_moved_on=True)

        def stored() -> None:
            if self._their_token == token:
                self._answer = f"{YES}:{token}"
                self.refresh()

        volume.commits.request(stored)

    # The mutual-arming rule.

    def _send_probe(self, peer: Peer, view: PacemakerView) -> None:
        """Ping the peer. Its reply shows that it has outlived the stops that `view` counts."""
        if self._probe is None or self._probe.connection != peer.connection_number:
            self._probe = _Probe(view, peer.connection_number, peer.ping())

    def on_pong(self, peer: Peer) -> None:
        probe = self._probe
        if probe is None or probe.connection != peer.connection_number:
            return
        if not peer.live.has_answered(probe.ping):
            return
        self._probe = None
        self._outlived_stops = probe.view.stops
        self._remember()
        # A fencing under way may have cut the power already, and would be counted later. An answer
        # to an open question would be taken for evidence too.
        may_allow = not (probe.view.is_fencing or self._token) and peer.terms.shares_arbiter
        if may_allow and self._allowed_on != peer.connection_number:
            self._allowed_on = peer.connection_number
            peer.send_status({"may_arm": True})
            self._arm_if_allowed(peer)

    def on_status(self, peer: Peer, fields: Fields) -> None:
        if fields.has("may_arm") and fields.flag("may_arm"):
            self._was_allowed_on = peer.connection_number
            self._arm_if_allowed(peer)

    def _arm_if_allowed(self, peer: Peer) -> None:
        volume = self._volume
        if self.is_armed or not (peer.is_established and peer.is_member and peer.confirmed):
            return
        if not self._allowed_on == self._was_allowed_on == peer.connection_number:
            return
        if volume.failed or volume.record.released or volume.is_handing_over:
            return  # the peer got a LEAVE, or is about to get one
        self.is_armed = True
        self._remember()
        volume.emit("FAILOVER_ARMED")

    def disarm(self, reason: str) -> None:
        if self.is_armed:
            self.is_armed, self._unarmed_why = False, reason
            self._remember()
            self._volume.emit("FAILOVER_DISARMED", reason=reason)

    def _remember(self) -> None:
        arming = Arming(self._volume.record.node_id, self.is_armed, self._outlived_stops)
        self._volume.outbox.add_message(arming)

    # Operators.

    def set_paused(self, number: int, paused: bool, by: str) -> None:
        cause = self._volume.reason("managed", mode="true" if paused else "false")
        self._volume.answer(number, refused("FAILOVER_MANAGED", cause))

    @property
    def advice(self) -> Reason:
        return self._volume.reason("fence-peer")

    def blockers(self) -> list[Blocker]:
        volume, found = self._volume, []
        if self._error:
            cause = volume.reason("pacemaker-error", error=self._error)
            found.append(Blocker("ARBITER_UNREACHABLE", *cause.words))
        if not self.is_armed:
            cause = volume.reason("not-armed-to-fence", cause=self._unarmed_why)
            found.append(Blocker("NOT_ARMED", *cause.words))
        return found


def _agreed_connection(peer: Peer) -> int:
    """Return the number of the connection if its handshake ended in an agreement, else 0."""
    return peer.connection_number if peer.phase in AGREED else 0
