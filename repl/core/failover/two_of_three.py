"""The two-of-three rule: a member that returns with the follower serves without the other member.

The rule and its reasons are in `docs/internals/power-cuts.md`.
"""

from __future__ import annotations

import math
from typing import Final

from repl.core.failover.register import RegisterArbiter, sign_of_restore
from repl.core.membership import promotion
from repl.core.model.vouches import FollowerAnswer, Vouch
from repl.core.state.volume_state import VolumeState
from repl.messages.wording.reasons import Reason

#: How long the two wait for the third replica, whose unsynced writes may have survived.
THIRD_WAIT_S: Final = 5.0


class TwoOfThree:
    """The wait of a member that has no other evidence for a promotion."""

    def __init__(self, volume: VolumeState, arbiter: RegisterArbiter) -> None:
        self._volume = volume
        self._arbiter = arbiter
        #: Since when each answer of the follower has vouched; infinite otherwise.
        self._since_s = math.inf

    def tick(self) -> None:
        # An answer can be lost when its sender closes the connection, so its age does not count.
        if self.applies and _vouches(self._last_answer):
            self._since_s = min(self._since_s, self._volume.now)
        else:
            self._since_s = math.inf
        self._keep_position()

    def _keep_position(self) -> None:
        """Store a position of the arbiter's log, so that a restore shows after a power cut too."""
        volume = self._volume
        position = self._arbiter.position
        if volume.third is None or position is None or not self._arbiter.is_armed:
            return
        stored = volume.record.log_position
        if stored is None or sign_of_restore(stored, position):
            volume.change_record(volume.record.with_log_position(position))

    @property
    def applies(self) -> bool:
        """Whether this node needs the follower's promise and a claim, and could then serve."""
        volume = self._volume
        record = volume.record
        if volume.third is None or volume.is_primary or volume.contact.superseded:
            return False
        if promotion.two_of_three_refusal(volume) is not None or volume.is_sole_survivor:
            return False
        if volume.is_provisional:
            return False
        shared = record.last_shared
        if shared is None or not shared.records_grants:
            return False
        has_lost_cache = record.cache_lost and not record.alone
        return has_lost_cache or not (self._arbiter.is_armed or record.holds_release)

    @property
    def _last_answer(self) -> FollowerAnswer | None:
        """The follower's last answer in this epoch."""
        answer = self._volume.contact.vouches.answer
        if answer is None or answer.epoch != promotion.epoch(self._volume):
            return None
        return answer

    @property
    def _answer(self) -> FollowerAnswer | None:
        """That answer, unless the follower has had time for another since."""
        volume = self._volume
        answer = self._last_answer
        if answer is None or volume.now - answer.at_s > volume.timeouts.meeting_s:
            return None
        return answer

    @property
    def _left_s(self) -> float:
        return self._since_s + THIRD_WAIT_S - self._volume.now

    @property
    def is_coming(self) -> bool:
        """Whether nothing but the wait for the third replica keeps this node from claiming."""
        return self.applies and _vouches(self._answer) and not self._arbiter.why_no_outage_claim()

    @property
    def is_due(self) -> bool:
        """Whether this node should claim the volume now."""
        return self._left_s <= 0 and self.is_coming

    def outlook(self) -> Reason:
        """Return when this node will serve, or what it lacks for that. The rule must apply."""
        follower = self._volume.third
        assert follower is not None
        if self.is_coming:
            return follower.reason("two-serve-soon", left_s=max(0, min(self._left_s, THIRD_WAIT_S)))
        answer = self._answer
        if answer is None:
            return follower.reason("follower-needed")
        cause = answer.objection or self._arbiter.why_no_outage_claim()
        return follower.reason("two-cannot-serve", cause=cause or follower.reason("follower-waits"))


def _vouches(answer: FollowerAnswer | None) -> bool:
    """Return whether the follower backs a return of two replicas with this answer."""
    if answer is None or answer.objection is not None:
        return False
    return answer.vouch is Vouch.TWO_OF_THREE
