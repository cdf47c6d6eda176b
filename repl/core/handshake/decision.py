"""The handshake decision: a pure function of both nodes' hellos.

`decide(mine, theirs)` returns what this node does on a new connection. With the arguments swapped
it returns the mirror image. `MIRROR` pairs the actions, and a test enumerates the input space.

No rule here clears a dirty bitmap. Only a finished resync or comparison may do that, so that no
difference between the replicas is silently forgotten.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from itertools import takewhile

from repl.core.handshake.hello import Hello
from repl.core.model import lineage
from repl.core.model.lineage import Generation, Origin, Relation
from repl.messages.wording.reasons import Reason, reason


class Action(enum.Enum):
    """What this node does after the handshake.

    `SETTLE_*` is a crash-recovery resync, which compares the blocks that may differ by digest.
    `RESYNC_*` copies the blocks marked in the bitmaps. `FULL_*` examines every block.
    """

    REFUSE = "refuse"
    WAIT = "wait"
    SPLIT_BRAIN = "split-brain"
    FIRST_CONTACT_SOURCE = "first-contact-source"
    FIRST_CONTACT_TARGET = "first-contact-target"
    SETTLE_SOURCE = "settle-source"
    SETTLE_TARGET = "settle-target"
    RESYNC_SOURCE = "resync-source"
    RESYNC_TARGET = "resync-target"
    FULL_SOURCE = "full-source"
    FULL_TARGET = "full-target"
    #: Discard this node's generations that acknowledged no write, then repeat the handshake. The
    #: other node gets `AWAIT_YIELD`.
    YIELD = "yield"
    AWAIT_YIELD = "await-yield"
    #: Start a generation without the peer, then repeat the handshake. The other node gets
    #: `AWAIT_PART`.
    PART = "part"
    AWAIT_PART = "await-part"


MIRROR: dict[Action, Action] = {
    Action.REFUSE: Action.REFUSE,
    Action.WAIT: Action.WAIT,
    Action.SPLIT_BRAIN: Action.SPLIT_BRAIN,
    Action.FIRST_CONTACT_SOURCE: Action.FIRST_CONTACT_TARGET,
    Action.FIRST_CONTACT_TARGET: Action.FIRST_CONTACT_SOURCE,
    Action.SETTLE_SOURCE: Action.SETTLE_TARGET,
    Action.SETTLE_TARGET: Action.SETTLE_SOURCE,
    Action.RESYNC_SOURCE: Action.RESYNC_TARGET,
    Action.RESYNC_TARGET: Action.RESYNC_SOURCE,
    Action.FULL_SOURCE: Action.FULL_TARGET,
    Action.FULL_TARGET: Action.FULL_SOURCE,
    Action.YIELD: Action.AWAIT_YIELD,
    Action.AWAIT_YIELD: Action.YIELD,
    Action.PART: Action.AWAIT_PART,
    Action.AWAIT_PART: Action.PART,
}

SOURCE_ACTIONS = frozenset(
    {
        Action.FIRST_CONTACT_SOURCE,
        Action.SETTLE_SOURCE,
        Action.RESYNC_SOURCE,
        Action.FULL_SOURCE,
    }
)
#: Actions that wait for the peer to change its lineage and repeat the handshake. Until it has done
#: so, the peer may still acknowledge writes.
AWAITED = (Action.AWAIT_YIELD, Action.AWAIT_PART)
TARGET_ACTIONS = frozenset(MIRROR[action] for action in SOURCE_ACTIONS)


@dataclass(frozen=True, slots=True)
class Decision:
    """The action to take, and its cause."""

    action: Action
    cause: Reason

    @property
    def rule(self) -> str:
        """The stable name of the rule that has decided."""
        return self.cause.name


def decide(mine: Hello, theirs: Hello) -> Decision:
    """Decide from both sides' hellos; the first rule that applies wins."""
    return (
        _identity(mine, theirs)
        or _freshness(mine, theirs)
        or _with_third(mine, theirs)
        or _contact(mine, theirs)
        or _inconsistency(mine, theirs)
        or _history(mine, theirs)
    )


def _refuse(cause: Reason) -> Decision:
    return Decision(Action.REFUSE, cause)


def _comparison(mine: Hello, theirs: Hello) -> Reason:
    """Return advice for replicas that need a full comparison from a source an operator picks."""
    relation = lineage.relate(mine.lineage, theirs.lineage)
    older, newer = (mine, theirs) if relation is Relation.ANCESTOR else (theirs, mine)
    plain = not (older.is_primary or newer.inconsistent)
    if relation in (Relation.ANCESTOR, Relation.DESCENDANT) and plain:
        return reason("overwrite-older", volume=mine.volume, older=older.node, newer=newer.node)
    if relation is Relation.UNRELATED and mine.inconsistent != theirs.inconsistent:
        # An inconsistent replica is refused as the source of a comparison.
        broken, whole = (mine, theirs) if mine.inconsistent else (theirs, mine)
        return reason(
            "overwrite-inconsistent", volume=mine.volume, node=broken.node, source=whole.node
        )
    # Suggest keeping the other replica first if one lost power or was restored from an image taken
    # while in use. That one may lack writes.
    first, second = (mine, theirs) if theirs.cache_lost and not mine.cache_lost else (theirs, mine)
    return reason("overwrite-either", volume=mine.volume, first=first.node, second=second.node)


def common_size(mine: Hello, theirs: Hello) -> int:
    """Return the size that both replicas must have before the nodes decide; 0 if there is none.

    A size that no operator chose yields to the other. Otherwise the smaller replica has missed a
    grow. That cannot be so if the larger one is fresh, whose size comes from a configuration.
    """
    small, large = sorted((mine, theirs), key=lambda side: side.size_bytes)
    if small.size_bytes == large.size_bytes:
        return small.size_bytes if small.block_shift == large.block_shift else 0
    if not (small.can_grow and large.can_grow):
        return 0
    if large.size_is_open:
        return small.size_bytes
    return large.size_bytes if small.size_is_open or not large.fresh else 0


def _size_advice(mine: Hello, theirs: Hello) -> Reason:
    small, large = sorted((mine, theirs), key=lambda side: side.size_bytes)
    if not (small.can_grow or large.fresh):
        return reason("upgrade-smaller", node=small.node)
    if small.fresh or not large.can_grow:
        return reason("one-size", volume=mine.volume)
    return reason("grow-smaller", volume=mine.volume, node=small.node, size_bytes=large.size_bytes)


def _identity(mine: Hello, theirs: Hello) -> Decision | None:
    if abs(mine.protocol - theirs.protocol) > 1:
        return _refuse(reason("protocol-version", mine=mine.protocol, theirs=theirs.protocol))
    if mine.node_id == theirs.node_id:
        return _refuse(reason("cloned-node", volume=mine.volume))
    for blank, holder in ((mine, theirs), (theirs, mine)):
        if holder.volume_id in blank.taken_ids:
            cause = reason("renamed-on-one", volume=mine.volume, blank=blank.node, node=holder.node)
            return _refuse(cause)
    if not common_size(mine, theirs):
        sizes, advice = (mine.size_bytes, theirs.size_bytes), _size_advice(mine, theirs)
        return _refuse(reason("size", node=mine.node, peer=theirs.node, sizes=sizes, advice=advice))
    ids = {mine.volume_id, theirs.volume_id}
    if mine.fresh and theirs.fresh:
        ids = {mine.wanted_volume_id, theirs.wanted_volume_id}
    if len(ids - {0}) > 1:
        return _refuse(reason("other-volume", volume=mine.volume, peer=theirs.node))
    for holder in (mine, theirs):
        wanted = {mine.wanted_volume_id, theirs.wanted_volume_id} - {0, holder.volume_id}
        if wanted and not holder.fresh:
            return _refuse(reason("foreign-replica", volume=mine.volume, node=holder.node))
    return None


def _freshness(mine: Hello, theirs: Hello) -> Decision | None:
    if mine.fresh and theirs.fresh:
        return _first_contact(mine, theirs)
    if not (mine.fresh or theirs.fresh):
        return None
    holder = theirs if mine.fresh else mine
    if holder.inconsistent:
        return _refuse(reason("fresh-meets-inconsistent", volume=mine.volume, node=holder.node))
    if mine.is_copy_resumable and theirs.is_copy_resumable and _share_token(mine, theirs):
        return _copy(mine.fresh, False, reason("copy-resumes", node=holder.node))
    return _copy(mine.fresh, True, reason("one-fresh", node=holder.node))


def _first_contact(mine: Hello, theirs: Hello) -> Decision:
    """Decide between two fresh replicas. `_identity` has made sure of their common size."""
    if not (mine.may_create and theirs.may_create):
        return Decision(Action.WAIT, reason("may-not-create", volume=mine.volume))
    is_lower = mine.node_id < theirs.node_id
    action = Action.FIRST_CONTACT_SOURCE if is_lower else Action.FIRST_CONTACT_TARGET
    if mine.known_zeroes and theirs.known_zeroes:
        return Decision(action, reason("both-zero"))
    if mine.seed_id and mine.seed_id == theirs.seed_id:
        return Decision(action, reason("both-seeded"))
    return Decision(Action.WAIT, reason("both-fresh", volume=mine.volume))


def _has_met(one: Hello, other: Hello) -> bool:
    return one.known_peer_id == other.node_id and bool(one.tokens)


def _share_token(mine: Hello, theirs: Hello) -> bool:
    """Whether both nodes remember the same last contact, so that neither is a restored image."""
    if not (_has_met(mine, theirs) and _has_met(theirs, mine)):
        return False
    # The node with the lower id creates the tokens and stores each before offering it. So it always
    # knows the other node's newest token, while the other node may be one token behind.
    maker, taker = sorted((mine, theirs), key=lambda side: side.node_id)
    return taker.tokens[0] in maker.tokens


def _have_common_token(one: Hello, other: Hello) -> bool:
    """Like `_share_token`, for two of three replicas, whose tokens the primary may have made."""
    have_met = _has_met(one, other) and _has_met(other, one)
    return have_met and not set(one.tokens).isdisjoint(other.tokens)


def _with_third(mine: Hello, theirs: Hello) -> Decision | None:
    """Decide between two of three replicas that are not each other's peer.

    They may never have met, and either may be a restored image. Unless both have kept a bitmap for
    the other since a contact that both remember, the resync compares everything.
    """
    if not (mine.is_to_third or theirs.is_to_third):
        return None
    decision = _inconsistency(mine, theirs) or _history(mine, theirs)
    is_target = decision.action in (Action.SETTLE_TARGET, Action.RESYNC_TARGET)
    if not is_target and decision.action not in (Action.SETTLE_SOURCE, Action.RESYNC_SOURCE):
        return decision
    source, target = (theirs, mine) if is_target else (mine, theirs)
    has_token = _have_common_token(source, target)
    if has_token and base_is_valid(source, target) and target.base_from:
        return decision
    return _copy(is_target, True, reason("third-without-base", node=target.node))


def _contact(mine: Hello, theirs: Hello) -> Decision | None:
    are_strangers = not (_has_met(mine, theirs) or _has_met(theirs, mine))
    if are_strangers or _share_token(mine, theirs):
        return None
    return _refuse(reason("no-common-contact", advice=_comparison(mine, theirs)))


def _inconsistency(mine: Hello, theirs: Hello) -> Decision | None:
    if not (mine.inconsistent or theirs.inconsistent):
        return None
    if mine.inconsistent and theirs.inconsistent:
        return _refuse(reason("both-inconsistent", volume=mine.volume))
    broken, whole_copy = (mine, theirs) if mine.inconsistent else (theirs, mine)
    relation = lineage.relate(broken.lineage, whole_copy.lineage)
    if relation in (Relation.DESCENDANT, Relation.FORKED):
        ancestor = lineage.common_ancestor(broken.lineage, whole_copy.lineage)
        assert ancestor is not None
        if not _answered_since(broken, whole_copy, ancestor):
            # No client was promised any data in the newer generations, so they can be discarded.
            action = Action.YIELD if mine is broken else Action.AWAIT_YIELD
            return Decision(action, reason("newer-answered-nothing", node=broken.node))
        advice = _newer_or_older(broken, whole_copy)
        return _refuse(reason("newer-is-inconsistent", node=broken.node, advice=advice))
    if relation is Relation.UNRELATED:
        return None
    if relation is Relation.EQUAL or broken.everything_suspect:
        whole = broken.everything_suspect
        return _copy(mine is broken, whole, reason("inconsistent-equal", node=broken.node))
    return None


def _newer_or_older(broken: Hello, whole_copy: Hello) -> Reason:
    """Return the steps that keep either replica. They never leave two primaries."""
    volume = broken.volume
    node = broken.node
    if not whole_copy.is_primary:
        return reason("newer-or-older", volume=volume, node=node)
    if len(whole_copy.lineage[0].members) > 1:
        return reason("serving-pair-or-newer", volume=volume, node=node, primary=whole_copy.node)
    return reason("serving-or-newer", volume=volume, node=node, primary=whole_copy.node)


def _history(mine: Hello, theirs: Hello) -> Decision:
    relation = lineage.relate(mine.lineage, theirs.lineage)
    if relation is Relation.EQUAL:
        return _settle(mine, theirs)
    low, high = sorted((mine, theirs), key=lambda side: side.node_id)
    for primary, other in ((low, high), (high, low)):
        if _forced_beside(primary, other):
            # `--lose-data` was a mistake: the primary is alive and holds every write that it
            # acknowledged, so it must not become a resync target.
            cause = reason("forced-beside-a-primary", node=primary.node, peer=other.node)
            return Decision(Action.PART if mine is primary else Action.AWAIT_PART, cause)
    if relation in (Relation.ANCESTOR, Relation.DESCENDANT):
        behind, ahead = (mine, theirs) if relation is Relation.ANCESTOR else (theirs, mine)
        if base_is_valid(ahead, behind):
            cause = reason("ancestor", node=behind.node, peer=ahead.node)
            return _copy(mine is behind, False, cause)
        return _copy(mine is behind, True, reason("ancestor-without-base", node=behind.node))
    if relation is Relation.FORKED:
        return _fork(mine, theirs)
    return _refuse(reason("unrelated", advice=_comparison(mine, theirs)))


def _forced_beside(primary: Hello, other: Hello) -> bool:
    """Whether `other` was promoted with `--lose-data` while `primary` still relies on it."""
    ancestor = lineage.common_ancestor(primary.lineage, other.lineage)
    if not primary.is_primary or ancestor is None:
        return False
    current = primary.lineage[0]
    apart = current.id != ancestor.id and other.node_id not in current.members
    newer = lineage.since(other.lineage, ancestor.id)
    return not apart and any(generation.origin is Origin.DATA_LOST for generation in newer)


def base_is_valid(source: Hello, target: Hello) -> bool:
    """Whether the source's dirty bitmap covers all that the target may lack (bitmap-base rule)."""
    return base_covers(source, target, target.lineage[0].id)


def base_covers(mine: Hello, theirs: Hello, generation_id: int) -> bool:
    """Whether our dirty bitmap for the peer covers every change since `generation_id`."""
    return mine.known_peer_id == theirs.node_id and lineage.within(
        mine.lineage, generation_id, mine.base_from, mine.base_to
    )


def _copy(i_am_target: bool, whole: bool, cause: Reason) -> Decision:
    if whole:
        action = Action.FULL_TARGET if i_am_target else Action.FULL_SOURCE
    else:
        action = Action.RESYNC_TARGET if i_am_target else Action.RESYNC_SOURCE
    return Decision(action, cause)


def _settle(mine: Hello, theirs: Hello) -> Decision:
    named = mine.lineage[0].named
    if mine.node_id not in named or theirs.node_id not in named:
        return _refuse(reason("not-a-member", advice=_comparison(mine, theirs)))
    if mine.is_primary and theirs.is_primary:
        return _refuse(reason("two-primaries", volume=mine.volume))
    action = Action.SETTLE_SOURCE if _is_recovery_source(mine, theirs) else Action.SETTLE_TARGET
    if mine.has_dirt or theirs.has_dirt or mine.cache_lost or theirs.cache_lost:
        return Decision(action, reason("equal-unsettled"))
    return Decision(action, reason("equal"))


def _is_recovery_source(mine: Hello, theirs: Hello) -> bool:
    if mine.is_primary != theirs.is_primary:
        return mine.is_primary
    if mine.cache_lost != theirs.cache_lost:
        return not mine.cache_lost
    if None not in (mine.crashed, theirs.crashed) and mine.crashed != theirs.crashed:
        # The crashed node may have lost data in a failed sync that the other node still has.
        return not mine.crashed
    if None not in (mine.is_exact, theirs.is_exact) and mine.doubt != theirs.doubt:
        return mine.doubt < theirs.doubt
    last_primary = mine.lineage[0].primary
    if last_primary in (mine.node_id, theirs.node_id):
        return last_primary == mine.node_id
    return mine.node_id < theirs.node_id


def _answered_since(one: Hello, other: Hello, ancestor: Generation) -> bool:
    """Whether `one` may hold a write that was acknowledged after `ancestor`.

    That is so in these cases:

    - A newer generation of `one` has the `answered` mark.
    - `other` was primary of such a generation. Only the primary has the mark, and `other` removed
      the generation from its lineage because it lost writes acknowledged under it
      (`VolumeRecord.lacking`). With three replicas, see `_may_hide_answers`.
    - `one` removed a generation that `other` has removed too, or has never had. `one` may then
      hold the only copy of some of its writes.
    """
    newer = lineage.since(one.lineage, ancestor.id)
    if any(entry.answered for entry in newer) or _may_hide_answers(one, other, ancestor):
        return True
    oldest_first = reversed(lineage.since(other.lineage, ancestor.id))
    # From a forced promotion on, an equal counter belongs to another generation.
    unforced = takewhile(lambda entry: entry.origin not in lineage.FORCED_ORIGINS, oldest_first)
    return not lineage.left_out(newer, ancestor) <= {entry.counter for entry in unforced}


def _may_hide_answers(one: Hello, other: Hello, ancestor: Generation) -> bool:
    """Whether a newer generation of `one` counts as `answered` although it lacks the mark.

    With three replicas, a follower may hold a generation that its primary has rewound, which proves
    nothing. But after a forced promotion on the other side, `one` may hold the last copy of writes
    that any other primary has acknowledged.
    """
    # Nothing is acknowledged under a provisional generation.
    newer = [entry for entry in lineage.since(one.lineage, ancestor.id) if not entry.former]
    if not any(entry.follower for entry in (*one.lineage, *other.lineage)):
        return any(entry.primary == other.node_id for entry in newer)
    theirs = lineage.since(other.lineage, ancestor.id)
    is_forced = any(entry.origin in lineage.FORCED_ORIGINS for entry in theirs)
    foreign = [entry for entry in newer if entry.primary != one.node_id]
    return is_forced and not all(_was_never_used(each, one, other, ancestor) for each in foreign)


def _was_never_used(entry: Generation, one: Hello, other: Hello, ancestor: Generation) -> bool:
    """Whether the lineage of `other` proves that this generation of `one` acknowledged nothing.

    Nothing is acknowledged before each member has stored the generation. So a member that lacks it
    has either never stored it, or rewound it. That is no proof if `--lose-data` has removed it, or
    if that member's disks were restored from an image.
    """
    if min(one.failover_level, other.failover_level) < 1 or other.node_id not in entry.members:
        return False
    if entry.counter in lineage.left_out(lineage.since(other.lineage, ancestor.id), ancestor):
        return False
    return _have_common_token(one, other) or not _has_met(one, other)


def _fork(mine: Hello, theirs: Hello) -> Decision:
    ancestor = lineage.common_ancestor(mine.lineage, theirs.lineage)
    assert ancestor is not None
    i_answered = _answered_since(mine, theirs, ancestor)
    they_answered = _answered_since(theirs, mine, ancestor)
    if i_answered and they_answered:
        return Decision(Action.SPLIT_BRAIN, reason("split-brain", volume=mine.volume))
    if i_answered != they_answered:
        i_yield = they_answered
    elif mine.is_primary != theirs.is_primary:
        i_yield = theirs.is_primary
    else:
        i_yield = mine.node_id > theirs.node_id
    loser = mine if i_yield else theirs
    action = Action.YIELD if i_yield else Action.AWAIT_YIELD
    return Decision(action, reason("unanswered-fork", node=loser.node))
