"""The handshake decision: a pure function of both nodes' hellos.

`decide(mine, theirs)` returns what this node does on a new connection. With the arguments swapped
it returns the mirror image. `MIRROR` pairs the actions, and a test enumerates the input space.

No rule here clears a dirty bitmap. Only a finished resync or comparison may do that, so that no
difference between the replicas is silently forgotten.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from repl.core.handshake.hello import Hello
from repl.core.model import lineage
from repl.core.model.lineage import Generation, Origin, Relation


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
    """The action to take, the stable name of its rule, and the text for the log and status."""

    action: Action
    rule: str
    sentence: str
    next_step: str = ""


def decide(mine: Hello, theirs: Hello) -> Decision:
    """Decide from both sides' hellos; the first rule that applies wins."""
    return (
        _identity(mine, theirs)
        or _freshness(mine, theirs)
        or _contact(mine, theirs)
        or _inconsistency(mine, theirs)
        or _history(mine, theirs)
    )


def _refuse(rule: str, sentence: str, next_step: str = "") -> Decision:
    return Decision(Action.REFUSE, rule, sentence, next_step)


def _comparison(mine: Hello, theirs: Hello) -> str:
    """Return advice for replicas that need a full comparison from a source an operator picks."""
    command = f"replctl resync {mine.volume} --full --from"
    relation = lineage.relate(mine.lineage, theirs.lineage)
    older, newer = (mine, theirs) if relation is Relation.ANCESTOR else (theirs, mine)
    plain = not (older.is_primary or newer.inconsistent)
    if relation in (Relation.ANCESTOR, Relation.DESCENDANT) and plain:
        return (
            f"{older.node}'s replica is the older one; copy what you need of it, then overwrite "
            f"it, on {older.node}: {command} {newer.node}"
        )
    # Suggest keeping the other replica first if one lost power or was restored from an image taken
    # while in use. That one may lack writes.
    first, second = (mine, theirs) if theirs.cache_lost and not mine.cache_lost else (theirs, mine)
    return (
        "one replica is overwritten, so copy what you need of it; "
        f"to keep {first.node}'s replica, on {second.node}: {command} {first.node}; "
        f"to keep {second.node}'s, on {first.node}: {command} {second.node}"
    )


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


def _size_advice(mine: Hello, theirs: Hello) -> str:
    small, large = sorted((mine, theirs), key=lambda side: side.size_bytes)
    if not (small.can_grow or large.fresh):
        return f"upgrade {small.node}; its replica then grows by itself"
    volume = mine.volume
    advice = (
        "give the volume one size in both configurations; then, on the node whose size changes, "
        f"copy what you need and overwrite its replica: replctl volume adopt {volume} --discard"
    )
    if small.fresh or not large.can_grow:
        return advice
    return (
        f"on {small.node}, as primary: replctl volume grow {volume} {large.size_bytes}; or {advice}"
    )


def _identity(mine: Hello, theirs: Hello) -> Decision | None:
    if abs(mine.protocol - theirs.protocol) > 1:
        return _refuse(
            "protocol-version",
            f"The peers speak the protocol versions {mine.protocol} and {theirs.protocol}.",
            "upgrade one node at a time, by one version",
        )
    if mine.node_id == theirs.node_id:
        return _refuse(
            "cloned-node",
            "The peer shows this node's own id: one of the two is a clone of the other machine.",
            "on the clone, copy what you need, then overwrite its replica: "
            f"replctl volume adopt {mine.volume} --discard",
        )
    if not common_size(mine, theirs):
        return _refuse(
            "size",
            f"The replicas have different sizes: {mine.size_bytes} bytes on {mine.node}, "
            f"{theirs.size_bytes} on {theirs.node}.",
            _size_advice(mine, theirs),
        )
    if mine.volume_id and theirs.volume_id and mine.volume_id != theirs.volume_id:
        return _refuse(
            "other-volume",
            f"The volume called {mine.volume} on {theirs.node} is another volume.",
            "to keep both, rename one; or, on the node whose replica may be overwritten: "
            f"replctl volume adopt {mine.volume} --discard",
        )
    return None


def _freshness(mine: Hello, theirs: Hello) -> Decision | None:
    if mine.fresh and theirs.fresh:
        if not (mine.known_zeroes and theirs.known_zeroes):
            return Decision(
                Action.WAIT,
                "both-fresh",
                "Neither replica is known to be the right one.",
                f"on the node with the good replica: replctl volume adopt {mine.volume}",
            )
        action = (
            Action.FIRST_CONTACT_SOURCE
            if mine.node_id < theirs.node_id
            else Action.FIRST_CONTACT_TARGET
        )
        return Decision(action, "both-zero", "Both replicas are new and all zeroes.")
    if not (mine.fresh or theirs.fresh):
        return None
    holder = theirs if mine.fresh else mine
    if holder.inconsistent:
        return _refuse(
            "fresh-meets-inconsistent",
            f"The only replica that holds data, on {holder.node}, is inconsistent.",
            "bring a consistent replica back; if none is left, accept the loss of writes and "
            f"damaged files, on {holder.node}: replctl "
            f"promote {mine.volume} --lose-data {mine.volume} --accept-half-copied",
        )
    action = Action.FULL_TARGET if mine.fresh else Action.FULL_SOURCE
    return Decision(action, "one-fresh", f"One replica is new; {holder.node} has the data.")


def _contact(mine: Hello, theirs: Hello) -> Decision | None:
    met_mine = mine.known_peer_id == theirs.node_id and bool(mine.tokens)
    met_theirs = theirs.known_peer_id == mine.node_id and bool(theirs.tokens)
    if not (met_mine or met_theirs):
        return None
    # The node with the lower id creates the tokens and stores each before offering it. So it always
    # knows the other node's newest token, while the other node may be one token behind.
    maker, taker = sorted((mine, theirs), key=lambda side: side.node_id)
    if met_mine and met_theirs and taker.tokens[0] in maker.tokens:
        return None
    return _refuse(
        "no-common-contact",
        "The two nodes do not remember the same last contact: one of them was restored from a "
        "backup, a snapshot or a clone.",
        _comparison(mine, theirs),
    )


def _inconsistency(mine: Hello, theirs: Hello) -> Decision | None:
    if not (mine.inconsistent or theirs.inconsistent):
        return None
    if mine.inconsistent and theirs.inconsistent:
        return _refuse(
            "both-inconsistent",
            "Both replicas are inconsistent.",
            "bring a consistent replica back; if none is left, choose one, and accept the loss of "
            f"writes and damaged files: replctl promote {mine.volume} "
            f"--lose-data {mine.volume} --accept-half-copied",
        )
    broken, whole_copy = (mine, theirs) if mine.inconsistent else (theirs, mine)
    relation = lineage.relate(broken.lineage, whole_copy.lineage)
    if relation in (Relation.DESCENDANT, Relation.FORKED):
        ancestor = lineage.common_ancestor(broken.lineage, whole_copy.lineage)
        assert ancestor is not None
        if not _answered_since(broken, whole_copy, ancestor):
            # No client was promised any data in the newer generations, so they can be discarded.
            return Decision(
                Action.YIELD if mine is broken else Action.AWAIT_YIELD,
                "newer-answered-nothing",
                f"The replica on {broken.node} is inconsistent and acknowledged no write under its "
                "own generation, which it rolls back.",
            )
        return _refuse(
            "newer-is-inconsistent",
            f"The replica on {broken.node} has newer writes but is inconsistent.",
            f"copy both backings first; then on {broken.node}, to keep the newer one with its "
            f"damage: replctl promote {mine.volume} --lose-data {mine.volume} "
            "--accept-half-copied; to go back to the older one and lose the newer writes: "
            f"replctl volume adopt {mine.volume} --discard",
        )
    if relation is Relation.UNRELATED:
        return None
    if relation is Relation.EQUAL or broken.everything_suspect:
        whole = broken.everything_suspect
        return _copy(
            mine is broken,
            whole,
            "inconsistent-equal",
            f"The replica on {broken.node} is inconsistent; the other one is consistent.",
        )
    return None


def _history(mine: Hello, theirs: Hello) -> Decision:
    relation = lineage.relate(mine.lineage, theirs.lineage)
    if relation is Relation.EQUAL:
        return _settle(mine, theirs)
    low, high = sorted((mine, theirs), key=lambda side: side.node_id)
    for primary, other in ((low, high), (high, low)):
        if _forced_beside(primary, other):
            # `--lose-data` was a mistake: the primary is alive and holds every write that it
            # acknowledged, so it must not become a resync target.
            return Decision(
                Action.PART if mine is primary else Action.AWAIT_PART,
                "forced-beside-a-primary",
                f"{other.node} was promoted as it was while {primary.node} was primary, which "
                "continues without it.",
            )
    if relation in (Relation.ANCESTOR, Relation.DESCENDANT):
        behind, ahead = (mine, theirs) if relation is Relation.ANCESTOR else (theirs, mine)
        if base_is_valid(ahead, behind):
            sentence = f"{behind.node} missed writes; {ahead.node} knows which blocks they changed."
            return _copy(mine is behind, False, "ancestor", sentence)
        sentence = f"{behind.node} missed writes at unknown offsets: every block is compared."
        return _copy(mine is behind, True, "ancestor-without-base", sentence)
    if relation is Relation.FORKED:
        return _fork(mine, theirs)
    return _refuse(
        "unrelated",
        "The two replicas of the volume have no common history, as after the promotion of one "
        "whose disk had failed.",
        _comparison(mine, theirs),
    )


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


def _copy(i_am_target: bool, whole: bool, rule: str, sentence: str) -> Decision:
    if whole:
        action = Action.FULL_TARGET if i_am_target else Action.FULL_SOURCE
    else:
        action = Action.RESYNC_TARGET if i_am_target else Action.RESYNC_SOURCE
    return Decision(action, rule, sentence)


def _settle(mine: Hello, theirs: Hello) -> Decision:
    members = mine.lineage[0].members
    if mine.node_id not in members or theirs.node_id not in members:
        return _refuse(
            "not-a-member",
            "Both replicas show the same generation, but one of them was never in its in-sync set.",
            _comparison(mine, theirs),
        )
    if mine.is_primary and theirs.is_primary:
        return _refuse(
            "two-primaries",
            "Both nodes claim to be primary of one generation.",
            f"on the node whose clients can be stopped: replctl demote {mine.volume}",
        )
    action = Action.SETTLE_SOURCE if _is_recovery_source(mine, theirs) else Action.SETTLE_TARGET
    if mine.has_dirt or theirs.has_dirt or mine.cache_lost or theirs.cache_lost:
        return Decision(
            action,
            "equal-unsettled",
            "Both replicas have the same writes but for some in flight: those blocks are compared.",
        )
    return Decision(action, "equal", "Both replicas have the same writes.")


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

    That is so in three cases:

    - A newer generation of `one` has the `answered` mark.
    - `other` was primary of such a generation. Only the primary has the mark, and `other` removed
      the generation from its lineage because it lost writes acknowledged under it
      (`VolumeRecord.lacking`).
    - Both nodes removed the same generation from their lineages. Each may hold a part of it.
    """
    newer = lineage.since(one.lineage, ancestor.id)
    if any(entry.answered or entry.primary == other.node_id for entry in newer):
        return True
    named = {entry.counter for entry in lineage.since(other.lineage, ancestor.id)}
    return not lineage.left_out(newer, ancestor) <= named


def _fork(mine: Hello, theirs: Hello) -> Decision:
    ancestor = lineage.common_ancestor(mine.lineage, theirs.lineage)
    assert ancestor is not None
    i_answered = _answered_since(mine, theirs, ancestor)
    they_answered = _answered_since(theirs, mine, ancestor)
    if i_answered and they_answered:
        return Decision(
            Action.SPLIT_BRAIN,
            "split-brain",
            f"Both replicas acknowledged writes that the other lacks, since generation "
            f"{ancestor.counter}.",
            f"replctl splitbrain show {mine.volume}",
        )
    if i_answered != they_answered:
        i_yield = they_answered
    elif mine.is_primary != theirs.is_primary:
        i_yield = theirs.is_primary
    else:
        i_yield = mine.node_id > theirs.node_id
    loser = mine if i_yield else theirs
    return Decision(
        Action.YIELD if i_yield else Action.AWAIT_YIELD,
        "unanswered-fork",
        f"{loser.node} acknowledged no write under its own generation and gives it up.",
    )
