"""What an operator is told about an unfit node. This module only reads state."""

from __future__ import annotations

from repl.core.fitness.giving_way import GivingWay
from repl.core.fitness.state import FitnessState
from repl.core.model import fitness
from repl.core.model.failover import PACEMAKER
from repl.core.state.volume_state import VolumeState
from repl.messages.wording.reasons import Reason, reason

#: The ailments that the status of the services does not explain, the worst first.
_OF_THE_WORKER = (
    fitness.DISK_STUCK,
    fitness.DISK_ERRORS,
    fitness.DISK_FULL,
    fitness.SUPERVISOR_SILENT,
    fitness.DISK_SLOW,
)


def situation(volume: VolumeState, state: FitnessState, giving_way: GivingWay) -> list[Reason]:
    """Return the worst ailment of either node, and how to move the volume if that would help."""
    reports, withdrawal = state.reports(), state.withdrawal
    found = [(node, ailment) for node, report in reports for ailment in report.ailments]
    found = [(node, ailment) for node, ailment in found if ailment.code in _OF_THE_WORKER]
    if withdrawal is not None:
        why = [_ailing(found[0][1])] if found else [reason("was-unfit"), reason("nothing-to-do")]
        if withdrawal.successor:
            return [volume.reason("succeeded"), *why]
        return [volume.reason("gave-up"), *why, volume.reason("promote-heir")]
    if not found:
        return []
    node, ailment = min(found, key=lambda each: _OF_THE_WORKER.index(each[1].code))
    primaries = [p.name for p in volume.peers.values() if p.status.role == "primary"]
    is_primary = node in primaries or (node == volume.node and volume.is_primary)
    has_heir = bool(volume.established_members() or giving_way.heir_on_order())
    is_alone_unfit = {each for each, _ in found} == {node} and has_heir
    may_wait = state.is_thin and ailment.code == fitness.DISK_FULL
    if is_primary and is_alone_unfit and ailment.code in fitness.DISK_UNFIT and not may_wait:
        return [_ailing(ailment), *serve_on_peer(volume)]
    return [_ailing(ailment)]


def serve_on_peer(volume: VolumeState) -> list[Reason]:
    """Return the step that switches. Under Pacemaker, a switch would be refused."""
    return [] if volume.arbiter_id == PACEMAKER else [volume.reason("serve-on-peer")]


def _ailing(ailment: fitness.Ailment) -> Reason:
    return reason("quoted", code=ailment.code, why=ailment.why, advice=ailment.advice)
