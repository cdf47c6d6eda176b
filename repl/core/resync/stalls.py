"""The reason for a stalled resync, as a clause for the status output.

An example: "waiting for beta to apply what was sent for 14 s". The causes are checked in order, so
that a root cause is reported before its effects. This module only reads state and decides nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.cluster import identity, promotion
from repl.core.model.states import Phase
from repl.core.model.verdict import operator

if TYPE_CHECKING:
    from repl.core.state.peer import Session


def why_stalled(session: Session) -> str:
    """Return why the session's resync is stalled, or "" if it progresses or there is none."""
    if session.phase not in (Phase.SOURCE, Phase.TARGET):
        return ""
    held = held_back(session)
    if held:
        return held
    now = session.volume.now
    if not session.progress.is_stalled(now):
        return ""
    for_s = f"for {session.progress.still_s(now):.0f} s"
    if session.phase is Phase.TARGET:
        return f"{session.name}, the source, has sent nothing of the copy {for_s}"
    return f"{_missing(session)} {for_s}"


def held_back(session: Session) -> str:
    """Return a clause that says who paused the session's resync, or "" if it is not paused."""
    node = paused_on(session)
    if not node:
        return ""
    own = node == session.volume.node
    wish = session.volume.pacing.own if own else session.their_wish
    return f"paused by {operator(wish.by)} on {node}"


def paused_on(session: Session) -> str:
    """Return the node on which the session's resync was paused, or "" if it is not paused."""
    volume = session.volume
    if session.phase not in (Phase.SOURCE, Phase.TARGET):
        return ""
    if session.source is not None and not session.source.target_is_incomplete:
        return ""
    if session.phase is Phase.TARGET and not volume.facts.inconsistent:
        return ""
    if volume.pacing.own.paused:
        return volume.node
    return session.name if session.their_wish.paused else ""


def _missing(session: Session) -> str:
    volume, source = session.volume, session.source
    assert source is not None
    if session.live.unsynced_since_s is not None:
        return f"waiting for {session.name}'s disk: a sync there has not ended"
    if session.live.unapplied_since_s is not None:
        return f"waiting for {session.name} to apply what was sent"
    if source.reading:
        return "waiting for this node's disk: a read has not ended"
    if source.waits_for_writes:
        return "waiting for writes to the same blocks to end"
    if source.waits_for_own_sync:
        return "waiting for this node's disk: a sync has not ended"
    if not volume.is_primary and (removed := identity.removed_members(volume)):
        return f"{removed[0].name}, which is no peer any more, may be primary: promote this node"
    if not volume.is_primary and not session.is_member and promotion.join_bar(volume) is not None:
        return f"the copy on {volume.node} is known to lack writes, which an operator has to accept"
    if volume.full:
        return "waiting for room on this node's disk: a write has not ended"
    if not session.probation.over(volume.now):
        return f"{session.name} was lost right after it joined, and waits before it joins again"
    if volume.changes.busy and volume.changes.kind is not None:
        return f"waiting for another change to end: {volume.changes.kind.value}"
    limit = volume.pacing.limit(session.their_wish)
    if limit:
        return f"held back by the rate limit of {limit} bytes/s; nothing moved"
    return "nothing moved, and this node does not know why,"
