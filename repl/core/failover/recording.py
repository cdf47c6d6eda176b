"""The recording rule: beside a follower, a promotion grant is used only once that is recorded.

The node that gave the grant could otherwise return with the follower, and serve too. `Roles`
refuses the promotion meanwhile, and its caller repeats it. See `docs/internals/power-cuts.md`.
"""

from __future__ import annotations

import math
from typing import Final

from repl.core.membership import promotion
from repl.core.model.failover import Blocker
from repl.core.model.vouches import Vouch
from repl.core.state.volume_state import VolumeState

#: A refused promotion counts as pending for this long.
PENDING_S: Final = 5.0
#: The follower is asked if etcd has not answered by then. Its record costs a later return of two.
ETCD_FIRST_S: Final = 0.5
#: A longer wait is reported.
SLOW_S: Final = 3.0


class Recording:
    """The record that a pending promotion needs, if there is one."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self._vouches = volume.contact.vouches
        self._since_s = math.inf

    def tick(self) -> None:
        self._since_s = min(self._since_s, self._volume.now) if self.is_wanted else math.inf

    @property
    def is_wanted(self) -> bool:
        volume = self._volume
        is_pending = volume.now - self._vouches.grant_needed_s <= PENDING_S
        is_idle = not (volume.is_changing_role or volume.is_changing_generation or volume.failed)
        return is_pending and is_idle and promotion.is_grant_unrecorded(volume)

    @property
    def needs_follower(self) -> bool:
        return self.is_wanted and self._volume.now - self._since_s >= ETCD_FIRST_S

    @property
    def has_follower_recorded(self) -> bool:
        answer = self._vouches.answer
        if answer is None or answer.epoch != promotion.epoch(self._volume):
            return False
        return answer.vouch is Vouch.GRANT

    def on_recorded(self) -> None:
        """Note that etcd or the follower has the record. It counts until the next handshake."""
        self._vouches.grant_recorded_in = promotion.epoch(self._volume)

    def blocker(self) -> Blocker | None:
        """Return why the grant cannot be used, once that has lasted."""
        volume = self._volume
        if not self.is_wanted or volume.now - self._since_s < SLOW_S:
            return None
        return Blocker("GRANT_UNRECORDED", *promotion.why_grant_waits(volume).words)
