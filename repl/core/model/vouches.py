"""What a member asks of the follower while the other member is away, and what it has got."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, field
from typing import NamedTuple

from repl.messages.wording.reasons import Reason


class Vouch(enum.Enum):
    """A promise of the follower. The values are those of HELLO."""

    NONE = ""
    #: It has not recorded the use of a promotion grant, and will record none.
    TWO_OF_THREE = "two-of-three"
    #: It has stored that a member uses its promotion grant, and will not give the other promise.
    GRANT = "grant"


class Epoch(NamedTuple):
    """A time without a new generation or a handshake with the peer. Evidence ends with it."""

    handshakes: int
    generation_id: int


class FollowerAnswer(NamedTuple):
    """What the follower's last HELLO has shown to a member."""

    vouch: Vouch
    at_s: float
    epoch: Epoch
    #: Why the two replicas together cannot rule out the third, or None.
    objection: Reason | None


@dataclass(slots=True)
class Vouches:
    """Both ends of the exchange. None of it outlives the process."""

    # Owner: failover/automatic.py
    wanted: Vouch = Vouch.NONE

    # Owner: follower/vouching.py
    answer: FollowerAnswer | None = None
    #: On the follower: what it has promised, by the member's name.
    given: dict[str, Vouch] = field(default_factory=dict)

    # Owner: membership/roles.py
    #: When a promotion last waited for its grant to be recorded.
    grant_needed_s: float = -math.inf
    #: Who wants that promotion, if no command repeats it. Otherwise empty.
    grant_needed_by: str = ""

    # Owner: failover/recording.py
    #: When the use of the grant was recorded, or None.
    grant_recorded_in: Epoch | None = None
