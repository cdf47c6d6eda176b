"""What a checker raises: the name of the rule that was broken, and how.

An `AssertionError`, so that scripts and tests see it as one; but raised by name and never through
an `assert` statement, so that the checkers work with assertions switched off too.
"""

from __future__ import annotations

import enum


class Rule(enum.Enum):
    """The checkers. The value names the rule in reports and in the mutants' table."""

    #: An acknowledged (flushed) write is readable after any allowed failover (loss of power).
    LEDGER = "promise"
    EQUAL = "members-equal"
    TWO_PRIMARIES = "two-primaries"
    INCONSISTENT = "inconsistent-served"
    LINEAGE = "lineage"
    OPS = "one-answer"
    DIRTY = "dirty-bits"
    CONVERGENCE = "convergence"
    #: Nothing leaves a node before what it rests on is durable there.
    ORDER = "ordering-law"
    #: Two honest peers, and the engine with its core, keep to the protocol.
    PROTOCOL = "protocol"
    #: What a crash leaves of the metadata file can be read.
    METADATA = "metadata-whole"
    #: A copy that nobody gave up is overwritten, or a person is needed where nothing was forced.
    KEPT = "both-kept"
    #: The advised steps make a split-brain among nodes that reach each other, or a needless loss.
    ADVICE = "advice"
    #: A primary goes on alone without the leave that it has to ask for.
    PERMIT = "permit"
    #: More of a volume is under write intents than is compared after a crash at most.
    BOUND = "intents-bound"
    #: A replica that lacks acknowledged writes is served, or in sync, without a confirmation.
    STALE = "stale-served"
    #: Under an engine, a node serves without its peer, and has no consent, operator or grant.
    CLAIM = "claim"
    #: A primary serves a read after its peer has taken over.
    LEASE = "lease"
    #: A pair without blockers does not fail over in time, or the arbiter's outage stops it.
    LIVENESS = "liveness"
    #: A write takes effect over newer data: as a replay, or after its client has moved on.
    REPLAY = "old-write"
    #: A client reads data that is older than a write acknowledged to any client of either node.
    STALE_READ = "stale-read"
    #: A client stays connected although data that it wrote or read is gone.
    UNSEEN_LOSS = "unseen-loss"
    #: A gateway closes a client, or drops its request, without a cause.
    RIDES = "rides-through"
    #: A client that must stay on the primary is forwarded.
    PINNED = "pinned"
    #: A gateway keeps a request or a result that no client needs.
    KEPT_REQUESTS = "kept-requests"
    #: Clients get a size that a member lacks, or a grow without faults fails or reconnects.
    SIZE = "served-size"
    #: A grow takes space that holds data, and no operator has given up that data.
    BLANK = "blank-space"
    #: A verify lists a block in which the replicas were always equal.
    FALSE_DIFFERENCE = "false-difference"
    #: A verify passes a damaged block, or results drop one that is not durably repaired.
    MISSED_DIFFERENCE = "missed-difference"
    #: A repair undoes a write, changes its source, or leaves a difference.
    REPAIR = "repair"
    #: A bad sector costs a replica that could be mended, or a dying replica is kept.
    BAD_SECTOR = "bad-sector"
    #: While only one node has crashed, a resync flows from that node, or touches a cold block.
    EXACT = "exact-recovery"
    #: The right backing fails the check at a start, or a wrong one is served or counts as in sync.
    IDENTITY = "backing-identity"
    #: A resync overwrites a difference that a verify has listed, and keeps no undo version.
    LISTED = "listed-difference"
    #: A covered block changes, or its stored digest is not that of its content.
    STALE_DIGEST = "stale-digest"
    #: A replica is named as damaged in a block that was always right there.
    ACCUSED = "false-accusation"
    #: Damage under a digest outlasts a heal, although the other replica is good.
    UNHEALED = "unhealed"
    #: Damage under a digest reaches the other replica through a resync, a mend or a heal.
    SPREAD = "damage-spreads"
    #: Damage under a digest gets a fresh one.
    LAUNDERED = "fresh-digest"
    #: A client reads damage that the primary lists.
    READ_DAMAGE = "damage-read"
    #: Cold data gets no digest, or a digest is dropped without a cause.
    COVERED = "covered"
    #: A sick node keeps or takes the volume beside a fit peer, or a fit node is given up.
    FITNESS = "fitness"
    #: A snapshot lacks an acknowledged write, differs between the nodes, or changes later.
    SNAPSHOT = "snapshot-content"
    #: A snapshot is lost without a cause, stays on one node, or returns after its deletion.
    SNAPSHOT_KEPT = "snapshot-kept"
    #: Two snapshots differ where their change map has no mark.
    CHANGES = "change-map"
    #: A client is served during a rollback or from a standby, or a member has other data at the end
    #: of a rollback or a restore.
    ROLLBACK = "rollback"
    #: A former holder's write lands, a grant comes early, or a device meets data unlike its cache.
    HOLDER = "holder"
    #: A move runs on one replica or on three, holds clients back, leaves no promotable replica, or
    #: reports an outcome that does not last. A retired replica serves.
    MOVE = "move"
    #: A follower lacks what was acknowledged, or has a vote. One failure costs redundancy.
    FOLLOWER = "follower"
    #: A seed differs from its snapshot by more than unknown damage, unequal seeds count as in sync,
    #: a replica reports a seed that the volume did not begin as, or no verify follows.
    SEED = "seed"


class Violation(AssertionError):
    """The simulated system broke a promise."""

    def __init__(self, rule: Rule, text: str) -> None:
        super().__init__(f"[{rule.value}] {text}")
        self.rule = rule
