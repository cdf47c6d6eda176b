"""The forcing rule: a forced promotion is in the record, or outlasts the arming of its peer.

An operator may truthfully force a promotion while the peer's daemon is down. That daemon may start
again with its arming (see `restart`), and must not take over then.

The core keeps no command waiting. It refuses with `UNRECORDED`, and the caller asks again for as
long as the operator waits. So a command that was interrupted never takes effect later.
"""

from __future__ import annotations

import math
from typing import Final

from repl.core.failover.register import RegisterArbiter
from repl.core.failover.restart import AWAY_MAX_S
from repl.core.membership import former_member, identity
from repl.core.model.contact import REPEAT_S_MAX
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import VolumeState

UNRECORDED: Final = "PROMOTE_UNRECORDED"
#: The extra second covers a difference in the clocks' rates.
FORCED_WAIT_S: Final = AWAY_MAX_S + 1.0


class Forcing:
    """The forced promotion that an operator is asking for, if any."""

    def __init__(self, volume: VolumeState, arbiter: RegisterArbiter, engine: str) -> None:
        self._volume = volume
        self._arbiter = arbiter
        self._engine = engine
        self._since_s = self._asked_s = -math.inf
        self._handshakes = 0

    @property
    def is_under_way(self) -> bool:
        return self._volume.now - self._asked_s <= REPEAT_S_MAX

    def tick(self) -> None:
        if not self.is_under_way or self._volume.contact.handshakes_decided != self._handshakes:
            self._arbiter.end_forced_claim()

    def refusal(self, *, is_allowed: bool, needs_claim: bool = False) -> Verdict | None:
        """Return why the promotion must not begin now, or None.

        is_allowed: no other rule refuses it. Otherwise only the time counts, and None is returned.
        needs_claim: a node that was not confirmed down may be armed, so no wait is long enough.
        """
        volume = self._volume
        if not self.is_under_way:
            self._end()
            self._since_s, self._handshakes = volume.now, volume.contact.handshakes_decided
        self._asked_s = volume.now
        if volume.contact.handshakes_decided != self._handshakes:
            self._end()
            return refused("PEER_IS_CONNECTED", volume.reason("connected-meanwhile"))
        if not is_allowed:
            return None
        has_outlasted = volume.now - self._since_s >= FORCED_WAIT_S
        if needs_claim and has_outlasted and not self._arbiter.has_forced_claim:
            self._end()
            return refused("PROMOTE_NO_EVIDENCE", volume.reason("leaving-node-armed"))
        if self._arbiter.has_forced_claim or has_outlasted or not self._may_peer_be_armed():
            self._end()
            return None
        self._arbiter.force_claim()
        cause = volume.reason(
            "unrecorded", engine=self._engine, away_s=AWAY_MAX_S, wait_s=FORCED_WAIT_S
        )
        return refused(UNRECORDED, cause)

    def _may_peer_be_armed(self) -> bool:
        volume = self._volume
        if former_member.may_take_over(volume):
            return True
        is_manual = [peer.terms.shares_arbiter is False for peer in volume.peers.values()]
        return bool(identity.possibly_newer(volume.record)) and not any(is_manual)

    def _end(self) -> None:
        self._asked_s = -math.inf
        self._arbiter.end_forced_claim()
