"""Timing of a connected peer's outstanding requests: pings, writes, syncs and confirmations.

Each connection has one `Liveness`. It only measures; `Timers` decides when to drop the peer. Times
are in seconds on the volume's clock unless they are named as wall-clock times.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from repl.core.model.states import Ending
from repl.core.model.timeouts import Timeouts
from repl.core.wire import PeerError
from repl.messages.steps import Steps
from repl.messages.wording.reasons import Reason, reason

#: Requests that wait for the peer's disk to sync or commit get this multiple of `peer_timeout_s`.
SYNC_TIMEOUT_FACTOR = 6
#: A peer is shown as slow once a request has used this fraction of its timeout.
SLOW_PART = 0.4
#: A slow peer is reported as recovered after it has not been slow for this long.
PROMPT_S = 2.0


class Outstanding(NamedTuple):
    """An outstanding request: its description, age, timeout, and the fraction of that used."""

    what: Reason
    for_s: float
    limit_s: float
    part: float
    #: How the connection ends if the timeout passes.
    ending: Ending = Ending.SLOW


class LinkAdvice(NamedTuple):
    """What an operator should check while a peer is away, as far as the worker knows the cause."""

    check: Steps = ""
    #: False if the cause shows that the peer's daemon runs, or that starting it would not help.
    may_be_down: bool = True
    #: The cause, if it says more than the core knows.
    why: str = ""


class Liveness:
    """The start times of the requests outstanding on one connection."""

    def __init__(self, now_s: float, wall_s: int = 0) -> None:
        self.received_s = now_s
        #: The last moment of a rest, and until when the peer is presumed to have lived in it.
        self.rested_s = self.presumed_s = -math.inf
        self.pinged_s = now_s
        #: Wall-clock send time of the last ping that the peer answered. Only a reply proves when
        #: the peer still relied on this connection; any other frame may have been sent long ago.
        self.answered_wall_s = wall_s
        #: Start of the wait for the peer to apply the oldest numbered frame, to finish the oldest
        #: SYNC, and to confirm an announced generation. None if nothing is outstanding.
        self.unapplied_since_s: float | None = None
        self.unsynced_since_s: float | None = None
        self.unconfirmed_since_s: float | None = None
        #: When the peer was asked to agree to our promotion, or to discard its diverged writes.
        self.unagreed_since_s: float | None = None
        self._pongs = 0
        #: Send times of the unanswered pings, as (volume clock, wall clock). The first is None if
        #: this process was paused since, which makes the round-trip time meaningless.
        self._asked_s: deque[tuple[float | None, int]] = deque()
        #: Round-trip time of the last ping; None before the first reply.
        self.round_trip_s: float | None = None
        #: Whether the peer is currently reported as slow. `_slow_s` is when it was last slow.
        self.reported_slow = False
        self._slow_s = now_s

    def on_received(self, now_s: float) -> None:
        """End the peer's silence."""
        self.received_s = now_s

    @property
    def heard_s(self) -> float:
        """Since when the peer's silence counts towards a claim."""
        return max(self.received_s, self.presumed_s)

    @property
    def is_ping_open(self) -> bool:
        """Whether a ping has no answer yet."""
        return bool(self._asked_s)

    def await_agreement(self, now_s: float) -> None:
        """Start the timeout for a question whose answer the peer must store first."""
        self.unagreed_since_s = now_s

    def on_answered(self) -> None:
        """End the timeout of `await_agreement`."""
        self.unagreed_since_s = None

    def ping_sent(self, now_s: float, wall_s: int = 0) -> int:
        """Record the send time of a ping, and return its number."""
        self.pinged_s = now_s
        self._asked_s.append((now_s, wall_s))
        return self._pongs + len(self._asked_s)

    def on_pong(self, now_s: float) -> int:
        """Take the reply to the oldest unanswered ping; return its number. Raises `PeerError`."""
        if not self._asked_s:
            raise PeerError("PONG: no PING is outstanding")
        sent_s, self.answered_wall_s = self._asked_s.popleft()
        if sent_s is not None:
            self.round_trip_s = now_s - sent_s
        self._pongs += 1
        return self._pongs

    @property
    def answers(self) -> bool:
        """Whether the peer has answered any ping on this connection.

        The connection alone proves nothing, because a hung node's kernel still accepts TCP.
        """
        return self._pongs > 0

    def has_answered(self, ping: int) -> bool:
        """Whether the ping with this number was answered."""
        return self._pongs >= ping

    def excuse(self, pause_s: float) -> None:
        """Exclude a pause of this process from the time that the peer has taken."""
        self.received_s += pause_s
        self.rested_s += pause_s
        self.presumed_s += pause_s
        if self.unapplied_since_s is not None:
            self.unapplied_since_s += pause_s
        if self.unsynced_since_s is not None:
            self.unsynced_since_s += pause_s
        if self.unconfirmed_since_s is not None:
            self.unconfirmed_since_s += pause_s
        if self.unagreed_since_s is not None:
            self.unagreed_since_s += pause_s
        self._asked_s = deque((None, wall_s) for _, wall_s in self._asked_s)

    def waiting_since_s(self, now_s: float, timeouts: Timeouts) -> float:
        """Return since when clients have waited on this connection, within `peer_timeout_s`.

        That time counts towards the wait for a member that reconnects. Otherwise a link that
        stalls on every connection would hold a request for two timeouts.
        """
        waited_s = max(_since(self.unapplied_since_s, now_s), _since(self.unsynced_since_s, now_s))
        return now_s - min(waited_s, timeouts.peer_timeout_s)

    def worst(self, now_s: float, timeouts: Timeouts) -> Outstanding:
        """Return the outstanding request that has used the largest fraction of its timeout."""
        timeout_s = timeouts.peer_timeout_s
        sync_limit_s = SYNC_TIMEOUT_FACTOR * timeout_s
        silent_s = now_s - max(self.received_s, self.rested_s)
        silence_part = _silence_part(silent_s, timeouts)
        unapplied_s = _since(self.unapplied_since_s, now_s)
        unsynced_s = _since(self.unsynced_since_s, now_s)
        unconfirmed_s = _since(self.unconfirmed_since_s, now_s)
        unagreed_s = _since(self.unagreed_since_s, now_s)
        writes, syncs = reason("owes-write"), reason("owes-sync")
        generations, agreements = reason("owes-generation"), reason("owes-agreement")
        return max(
            Outstanding(writes, unapplied_s, timeout_s, unapplied_s / timeout_s),
            Outstanding(syncs, unsynced_s, sync_limit_s, unsynced_s / sync_limit_s),
            Outstanding(generations, unconfirmed_s, sync_limit_s, unconfirmed_s / sync_limit_s),
            Outstanding(agreements, unagreed_s, sync_limit_s, unagreed_s / sync_limit_s),
            Outstanding(reason("owes-all"), silent_s, timeout_s, silence_part, Ending.SILENT),
            key=lambda outstanding: outstanding.part,
        )

    def slowness_changed(self, now_s: float, outstanding: Outstanding) -> bool:
        """Update whether the peer counts as slow, and return whether that changed."""
        if outstanding.part >= SLOW_PART:
            self._slow_s = now_s
            news, self.reported_slow = not self.reported_slow, True
            return news
        if self.reported_slow and now_s - self._slow_s >= PROMPT_S:
            self.reported_slow = False
            return True
        return False

    def slow_s(self, now_s: float, timeouts: Timeouts) -> float | None:
        """Return the age of the `worst` request if it makes the peer slow, else None."""
        worst = self.worst(now_s, timeouts)
        return worst.for_s if worst.part >= SLOW_PART else None


def _silence_part(silent_s: float, timeouts: Timeouts) -> float:
    """Return the fraction of the timeout that the peer's silence has used.

    The first ping interval does not count, because an idle peer has nothing to send until it is
    pinged.
    """
    limit_s, ping_s = timeouts.peer_timeout_s, timeouts.ping_interval_s
    if silent_s > limit_s or limit_s <= ping_s:
        return silent_s / limit_s
    return max(0.0, silent_s - ping_s) / (limit_s - ping_s)


def _since(begun_s: float | None, now_s: float) -> float:
    return 0.0 if begun_s is None else now_s - begun_s


#: A peer that is dropped within this time of joining must wait before it rejoins. The wait starts
#: at 1 s and doubles each time, up to `JOIN_WAIT_S_MAX`.
JOIN_STABLE_S = 60.0
JOIN_WAIT_S_MAX = 16.0


class RejoinBackoff:
    """The wait of a peer that is dropped soon after it joined, on the volume's clock.

    Each join and each loss costs the primary a new generation and briefly stalls client writes. The
    backoff keeps a flapping peer from causing that continuously.
    """

    def __init__(self, now_s: float) -> None:
        self._joined_at_s: float | None = None
        self._wait_s = 0.0
        self._wait_since_s = now_s

    def joined(self, now_s: float) -> None:
        """Record that the peer entered the in-sync set."""
        self._joined_at_s = now_s

    def dropped(self, now_s: float) -> None:
        """Record that the peer was dropped from the in-sync set, and set its next wait."""
        hasty = self._joined_at_s is not None and now_s - self._joined_at_s < JOIN_STABLE_S
        self._wait_s = min(JOIN_WAIT_S_MAX, max(1.0, 2 * self._wait_s)) if hasty else 0.0
        self._wait_since_s = now_s

    def over(self, now_s: float) -> bool:
        """Whether the peer may join."""
        return now_s - self._wait_since_s >= self._wait_s
