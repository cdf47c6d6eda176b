"""The member that a provisional generation has replaced, and whether it may still take over.

`Provisional` collects the evidence. The provisional rule is in `docs/internals/failover.md`.
"""

from __future__ import annotations

from repl.core.model import lineage
from repl.core.model.lineage import FORCED_ORIGINS, Lineage, Origin
from repl.core.model.verdict import Verdict, refused
from repl.core.state.volume_state import VolumeState


def may_take_over(volume: VolumeState) -> bool:
    """Return whether the generation is provisional, and nothing has ruled that member out yet."""
    entries = lineage.provisional(volume.record.lineage)
    return bool(entries) and volume.contact.decided_swap != entries[-1].id


def rule_out(volume: VolumeState) -> None:
    """Record that the former member, if there is one, has not taken over and never will."""
    if entries := lineage.provisional(volume.record.lineage):
        volume.contact.decided_swap = entries[-1].id


def name(volume: VolumeState) -> str:
    """Return its node. That is "" on the newcomer of a move, which has never met it."""
    former_id = volume.record.generation.former if volume.record.lineage else 0
    return volume.name_of(former_id) if former_id else ""


def must_record(volume: VolumeState) -> bool:
    """Return whether the recording rule applies to the generation in which that member was left."""
    entries = volume.record.lineage
    older = entries[len(lineage.provisional(entries)) :]
    return bool(older) and older[0].records_grants


def inheritance(volume: VolumeState, origin: Origin) -> tuple[Lineage, int]:
    """Return the ancestors of a new generation, and its mark `former`."""
    entries = volume.record.lineage
    if not entries[0].former or origin in FORCED_ORIGINS:
        return entries, 0
    if may_take_over(volume):
        return entries, entries[0].former
    return lineage.make_final(entries), 0


def is_overtaken(volume: VolumeState) -> bool:
    """Return whether the arbiter's record shows a takeover that this node has missed."""
    recorded = volume.contact.recorded
    entries = lineage.provisional(volume.record.lineage)
    if recorded is None or not entries:
        return False
    is_known = any(entry.id == recorded.id for entry in volume.record.lineage)
    return not is_known and recorded.counter >= entries[-1].counter


def is_asked_here(volume: VolumeState) -> bool:
    """Return whether this node has made the swap, and still has to rule the former member out."""
    record = volume.record
    return may_take_over(volume) and record.generation.primary == record.node_id


def promotion_refusal(volume: VolumeState) -> Verdict | None:
    """Refuse a promotion without a claim while the former member may take over."""
    if not may_take_over(volume):
        return None
    if is_overtaken(volume):
        return refused("PROMOTE_OUTDATED", volume.reason("swap-overtaken"))
    if not name(volume):
        return refused("PROMOTE_HANDSHAKE", volume.reason("swap-undecided"))
    return refused("PROMOTE_HANDSHAKE", volume.reason("awaits-former-member", former=name(volume)))
