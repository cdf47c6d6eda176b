"""The state of a volume on this node, from which its next duty follows.

`state_of` is a pure function. `Duties.look_after` gathers the facts for it, and begins the duty
that belongs to the state. No state is stored, so a node finds the same one again after a crash.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from repl.api.replicas import is_outside_pair
from repl.api.schema import VolumeStatus
from repl.api.status import corrupting_nodes, is_connected, is_in_charge, is_in_sync, problem_code
from repl.cluster.catalogue.model.entries import PlacedReplica, VolumeEntry
from repl.cluster.catalogue.placement.handovers import Handover


class State(enum.Enum):
    """What a volume needs from this node. If several states apply, the first one counts."""

    #: The replica is to be replaced by a new one, and can be spared now.
    LEAVING = enum.auto()
    #: The volume waits for an image, but no command writes one any more.
    IMPORT_ABANDONED = enum.auto()
    #: The volume was undeleted, and this device still holds one of its old replicas.
    DEVICE_IN_WASTEBASKET = enum.auto()
    #: The replica is new, and its device has no metadata yet.
    DEVICE_NEW = enum.auto()
    #: The replica's file exists, but its metadata is gone.
    METADATA_LOST = enum.auto()
    #: The volume is created on this replica alone, and has no generation yet.
    BLANK_AND_ALONE = enum.auto()
    #: The new volume is a copy, and its replicas have not begun with the same seed.
    SEEDS_DIFFER = enum.auto()
    #: An operator's command writes an image or a backup to the new volume, and ends the creation.
    AWAITING_DATA = enum.auto()
    #: The new volume is served. This node makes its filesystem or copy, and ends the creation.
    CREATION_UNFINISHED = enum.auto()
    #: The new volume is a copy of a snapshot, which only the first replica's node has.
    SOURCE_ELSEWHERE = enum.auto()
    #: This node is to be the first primary of a new or an undeleted volume.
    AWAITING_PROMOTION = enum.auto()
    #: The volume is in the catalogue now, but this node's configuration files still define it.
    STILL_IN_FILES = enum.auto()
    #: Another node is to become the primary or the follower, and the pair is in sync.
    HANDOVER_DUE = enum.auto()
    #: No duty is due.
    IDLE = enum.auto()


@dataclass(frozen=True, slots=True)
class Facts:
    """What this node knows about a volume of the catalogue, apart from its status."""

    entry: VolumeEntry
    #: This node's replica in `entry`.
    replica: PlacedReplica
    #: Whether etcd has answered lately, so that `entry` is current.
    is_fresh: bool
    #: Whether the request to create the volume is known to be current.
    may_create: bool
    #: Whether the volume has waited too long for the writer of its image.
    is_abandoned: bool
    #: The id of the deleted volume's replica that lies on this replica's device, or 0.
    kept_id: int
    #: Whether this node's configuration files define a volume of this name.
    is_in_files: bool

    @property
    def is_first_replica(self) -> bool:
        return self.entry.replicas[0] == self.replica

    @property
    def is_creator(self) -> bool:
        """Whether this replica is to make the first generation of a new volume."""
        return self.may_create and self.is_first_replica

    @property
    def creates_alone(self) -> bool:
        """Whether it is to do so without a second replica."""
        return self.is_creator and self.entry.lacks_second


def state_of(facts: Facts | None, status: VolumeStatus, handover: Handover | None) -> State:
    """Return a volume's state. `facts` is None for a volume of the configuration files."""
    if facts is not None:
        state = (
            _departure(facts, status)
            or _missing_metadata(facts, status)
            or _first_generation(facts, status)
            or _creation(facts, status)
            or _first_promotion(facts, status)
            or _configuration_files(facts)
        )
        if state is not None:
            return state
    if handover and is_in_charge(status) and is_in_sync(status):
        return State.HANDOVER_DUE
    return State.IDLE


def is_switch_pending(status: VolumeStatus, handover: Handover | None) -> bool:
    """Return whether a handover is still wanted, and no peer has become the primary."""
    return handover is not None and all(peer["role"] != "primary" for peer in status["peers"])


def has_interrupted_users(status: VolumeStatus, code: str) -> bool:
    """Return whether a switch that ended with this error has interrupted services or a holder."""
    services = status.get("services")
    has_users = bool(services and services["entries"]) or bool(status.get("holder"))
    return code == "SWITCH_FAILED" and has_users


def has_good_replica(status: VolumeStatus, node: str) -> bool:
    """Return whether the primary may follow a holder to that node, if the pair is in sync."""
    replicas = status.get("replicas")
    has_data = not replicas or node in replicas["in_sync"]
    return has_data and node not in corrupting_nodes(status)


def is_relocated_from(entry: VolumeEntry, node: str) -> bool:
    """Return whether the entry says that the node's replica is to be replaced by a new one."""
    return entry.relocation is not None and entry.relocation.leaving == node


def may_leave(entry: VolumeEntry, status: VolumeStatus, node: str) -> bool:
    """Return whether the node's replica is to be replaced, and can be spared now."""
    if not is_relocated_from(entry, node) or status["role"] == "primary":
        return False
    if not any(is_connected(peer) for peer in status["peers"]):
        return True
    # A replica that is whole and catches up stays until it is in sync.
    # Of three, it first becomes the follower.
    is_spare = not entry.has_three or is_outside_pair(status, node)
    return is_in_sync(status) and is_spare


def lacks_metadata(status: VolumeStatus) -> bool:
    """Return whether the worker has found a backing without metadata."""
    return problem_code(status) == "BACKING_UNKNOWN"


def _departure(facts: Facts, status: VolumeStatus) -> State | None:
    if may_leave(facts.entry, status, facts.replica.node):
        return State.LEAVING
    if facts.is_abandoned:
        return State.IMPORT_ABANDONED
    return None


def _missing_metadata(facts: Facts, status: VolumeStatus) -> State | None:
    if not lacks_metadata(status):
        return None
    if not facts.replica.is_device:
        return State.METADATA_LOST if facts.is_fresh else None
    entry = facts.entry
    if facts.kept_id and entry.revival is None:
        return State.DEVICE_IN_WASTEBASKET
    is_newcomer = entry.move is not None and entry.move.newcomer == facts.replica
    if facts.may_create or is_newcomer:
        return State.DEVICE_NEW
    return None


def _first_generation(facts: Facts, status: VolumeStatus) -> State | None:
    if status["problem"] is not None or status.get("volume_id") != "":
        return None
    if facts.creates_alone:
        return State.BLANK_AND_ALONE
    if facts.is_creator and facts.entry.source_id and _awaits_choice(status):
        return State.SEEDS_DIFFER
    return None


def _awaits_choice(status: VolumeStatus) -> bool:
    """Return whether the handshake has found two new replicas that may differ."""
    waiting = (each for each in status["peers"] if each.get("phase") == "idle")
    handshakes = (each.get("last_handshake") for each in waiting)
    return any(each is not None and each["rule"] == "both-fresh" for each in handshakes)


def has_copy(entry: VolumeEntry, status: VolumeStatus) -> bool:
    """Return whether a new volume is known to have begun with the snapshot that it is to copy."""
    assert entry.creation is not None
    return bool(entry.creation.source_id) and status.get("seed_id") == entry.creation.source_id


def is_damaged(status: VolumeStatus, node: str) -> bool:
    """Return whether the node's replica has listed damage."""
    verify = status.get("verify")
    damage = verify["damage"].get(node) if verify else None
    return damage is not None and damage["damaged_bytes"] > 0


def _creation(facts: Facts, status: VolumeStatus) -> State | None:
    entry = facts.entry
    # A volume that is served has its generation, so the age of the request does not matter.
    if entry.creation is None or not facts.is_fresh or not _is_ready(status, entry):
        return None
    if entry.awaited_image or (entry.restored_backup and facts.is_first_replica):
        return State.AWAITING_DATA
    if not entry.creation.source or facts.is_first_replica:
        return State.CREATION_UNFINISHED
    if is_in_sync(status):
        return State.SOURCE_ELSEWHERE
    # The first replica may never return. It is needed only for a copy that is still to be made.
    return State.CREATION_UNFINISHED if has_copy(entry, status) else None


def _first_promotion(facts: Facts, status: VolumeStatus) -> State | None:
    revival = facts.entry.revival
    is_revived = revival is not None and revival.node == facts.replica.node
    is_chosen = is_revived or facts.creates_alone or (facts.is_creator and is_in_sync(status))
    if is_chosen and status["role"] != "primary" and status["promotable"]["ok"]:
        return State.AWAITING_PROMOTION
    return None


def _configuration_files(facts: Facts) -> State | None:
    if facts.replica.is_imported and facts.is_in_files:
        return State.STILL_IN_FILES
    return None


def _is_ready(status: VolumeStatus, entry: VolumeEntry) -> bool:
    """Return whether the volume is served, and its peer is in sync or has been left behind.

    A third replica must have joined. Only a creation can still be undone if it cannot be made.
    """
    if _awaits_third(status, entry):
        return False
    is_alone = not any(is_connected(peer) or peer.get("member", True) for peer in status["peers"])
    may_go_on = is_alone and (entry.lacks_second or not status.get("is_solitary"))
    return status["serving"] and (is_in_sync(status) or may_go_on)


def _awaits_third(status: VolumeStatus, entry: VolumeEntry) -> bool:
    assert entry.creation is not None
    if not entry.has_three or entry.lacks_second:
        return False
    # Only during the creation may a node judge that its device is blank.
    if entry.creation.may_lack_third and not entry.replicas[2].is_device:
        return False
    replicas = status.get("replicas")
    return not replicas or len(replicas["in_sync"]) < 3
