"""The read lease, as each read and each turn checks it. `failover/lease.py` renews it."""

from __future__ import annotations

import math


class ReadLease:
    """Whether this node may serve a read, and until when."""

    def __init__(self, length_s: float) -> None:
        #: The lease that this node gives and expects; 0 if it uses none.
        self.length_s = length_s
        #: When `Lease` must look again. Infinite while reads need no lease, or wait already.
        self.ends_s = math.inf
        #: The lease has lapsed.
        self.reads_wait = False
        #: The volume rests: both nodes have agreed not to renew their leases.
        self.is_resting = False
        #: A lapse comes from a rest, and says nothing about the peer.
        self.is_excused = False

    @property
    def is_lacking(self) -> bool:
        """Whether the lease has lapsed for another reason than a rest."""
        return self.reads_wait and not self.is_excused
