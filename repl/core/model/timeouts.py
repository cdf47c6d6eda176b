"""The core's timeouts and process-pause thresholds. `Timers` and others enforce them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

#: A longer gap between two turns counts as a process pause. This is far less than the time needed
#: to notice the pause and promote a peer instead. A false alarm costs one ping.
PAUSE_S: Final = 0.5
#: A process pause shorter than this does not interrupt connecting or a handshake. The wait for
#: peers (`meeting_s`) is extended by its length instead of starting again.
SHORT_PAUSE_S = 1.0
#: The longest `peer_timeout_s` that any release accepts.
PEER_TIMEOUT_S_MAX: Final = 600


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Timeouts in seconds, from the `[timeouts]` section of the configuration."""

    peer_timeout_s: float = 5.0
    reconnect_grace_s: float = 1.0
    ping_interval_s: float = 1.0
    #: Two nodes that can reach each other are connected again within this time.
    meeting_s: float = 4.0
    #: The deadline of each disk operation. With 0, nothing is watched or probed.
    disk_timeout_s: float = 0.0
