"""The resync throttle: an operator's pause and rate limit.

Either node can throttle a resync. The target's settings reach the source in STATUS frames, and the
stricter setting applies. The throttle covers bitmap resyncs and full comparisons. It never covers a
crash-recovery resync, which is short and which client writes wait for. Replication of client writes
is not throttled either.

The settings outlive a connection. `repl.node` passes them on to the next worker process.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any

from repl.core.wire import Fields, PeerError

#: A rate-limited resync may save up at most this many seconds of unused budget.
BURST_S = 0.25
#: The largest rate limit accepted. A larger one in a peer's STATUS is a protocol error.
RATE_BYTES_PER_S_MAX = 1 << 60


class ResyncPriority(enum.Enum):
    """The values of `resync_priority`: what a resync may take from the clients of its source."""

    CLIENTS = "clients"
    BALANCED = "balanced"
    REDUNDANCY = "redundancy"


class Bottleneck(enum.Enum):
    """What limits the rate of a resync. The values appear in the status."""

    RATE_LIMIT = "rate-limit"
    CLIENTS = "clients"
    OTHER_RESYNC = "other-resync"
    SOURCE_DISK = "source-disk"
    LINK_OR_TARGET = "link-or-target"


@dataclass(frozen=True, slots=True)
class ThrottleSettings:
    """One node's throttle settings. A rate of 0 means no limit, and `by` names the operator."""

    paused: bool = False
    rate_bytes_per_s: int = 0
    by: str = ""
    #: Wall-clock time at which the resync was paused, for display.
    since_s: int = 0
    #: It applies while this node is the source, so the peer is not sent it.
    priority: ResyncPriority = ResyncPriority.BALANCED


class Throttle:
    """This node's throttle settings for a volume, and the byte budget of its outgoing resyncs."""

    def __init__(self, throttle_settings: ThrottleSettings, now_s: float) -> None:
        self.own = throttle_settings
        self._budget_bytes = 0.0
        self._filled_s = now_s

    def limit(self, theirs: ThrottleSettings) -> int:
        """Return the stricter of both nodes' limits in bytes per second, or 0 for no limit."""
        return min(
            (w.rate_bytes_per_s for w in (self.own, theirs) if w.rate_bytes_per_s), default=0
        )

    def may_read(self, theirs: ThrottleSettings, now_s: float) -> bool:
        """Refill the budget, and return whether the next resync chunk may be read now."""
        if self.own.paused or theirs.paused:
            return False
        limit = self.limit(theirs)
        if not limit:
            # Bytes read without a limit must not count against a limit that is set later.
            self._budget_bytes, self._filled_s = 0.0, now_s
            return True
        passed_s, self._filled_s = now_s - self._filled_s, now_s
        most = limit * BURST_S
        self._budget_bytes = min(most, self._budget_bytes + limit * passed_s)
        # A chunk may exceed the burst size. The budget then goes negative and delays the next one.
        return self._budget_bytes > 0

    def spent(self, count_bytes: int) -> None:
        """Charge a chunk to the budget. A negative count refunds a chunk that was a hole."""
        self._budget_bytes -= count_bytes


def settings_to_json(throttle_settings: ThrottleSettings) -> dict[str, Any]:
    """Return the throttle settings as the fields of a STATUS frame."""
    return {
        "paused": throttle_settings.paused,
        "rate_bytes_per_s": throttle_settings.rate_bytes_per_s,
        "paused_by": throttle_settings.by,
        "paused_since_s": throttle_settings.since_s,
    }


def settings_from(fields: Fields) -> ThrottleSettings:
    """Parse the peer's throttle settings from STATUS. An older version sends none.

    Raises `PeerError` if the rate exceeds `RATE_BYTES_PER_S_MAX`.
    """
    if not fields.has("paused"):
        return ThrottleSettings()
    rate = fields.number("rate_bytes_per_s")
    if rate > RATE_BYTES_PER_S_MAX:
        raise PeerError("STATUS: the rate limit is beyond all rates")
    return ThrottleSettings(
        fields.flag("paused"), rate, fields.text("paused_by", 200), fields.number("paused_since_s")
    )
