"""Reading a daemon's status, and the facts that follow from several of its fields."""

from __future__ import annotations

from repl.api.schema import (
    ClusterStatus,
    HolderStatus,
    NodeStatus,
    PeerStatus,
    ProblemStatus,
    RollbackStatus,
    SnapshotsStatus,
    VerifyRunStatus,
    VolumeStatus,
    VoterStatus,
    conform,
)
from repl.messages.steps import Advice


def read_node(fields: object) -> NodeStatus:
    """Read the result of `GET /v1/status`."""
    return conform(NodeStatus, fields)


def read_volume(fields: object) -> VolumeStatus:
    """Read one element of `volumes`."""
    return conform(VolumeStatus, fields)


def voter_name(voter: VoterStatus) -> str:
    """Return a voter's name, or its host while no voter has told the name."""
    return voter["name"] or _host_of(voter["endpoint"])


def node_of_voter(cluster: ClusterStatus, voter: VoterStatus) -> str:
    """Return the node on whose machine a voter runs; "" if it is not known to be a node's.

    etcd tells a voter's name only while it has a majority. Until then the address must do.
    """
    nodes = cluster["nodes"]
    if voter["name"]:
        return next((each["name"] for each in nodes if each["name"] == voter["name"]), "")
    host = _host_of(voter["endpoint"])
    names = [each["name"] for each in nodes if _host_of(each["address"]) == host]
    voters = [each for each in cluster.get("voters", ()) if _host_of(each["endpoint"]) == host]
    return names[0] if len(names) == len(voters) == 1 else ""


def _host_of(address: str) -> str:
    """Return the host of HOST:PORT, or of a URL with a port."""
    return address.rpartition("//")[2].rpartition(":")[0].strip("[]")


# A peer.


def is_connected(peer: PeerStatus) -> bool:
    """Return whether the connection to the peer is up, and neither refused nor in a split-brain."""
    return peer["connection_state"] == "connected"


def is_peer_in_sync(peer: PeerStatus) -> bool:
    """Return whether every write reaches the peer, and it has all earlier ones."""
    states = (peer["replication_state"], peer["disk_state"])
    return is_connected(peer) and states == ("established", "up-to-date")


def is_split_brain(peer: PeerStatus) -> bool:
    """Return whether a split-brain with the peer is unresolved. It need not be connected."""
    return peer["connection_state"] == "split-brain" or peer.get("split_brain", False)


# A volume.


def is_in_sync(volume: VolumeStatus) -> bool:
    """Return whether this replica and its peer's hold the same writes. A third does not count."""
    return volume["disk_state"] == "up-to-date" and all(map(is_peer_in_sync, volume["peers"]))


def is_split_from_third(volume: VolumeStatus) -> bool:
    """Return whether this replica is in a split-brain with the third of three.

    This node keeps the result of its last handshake with that node. It no longer counts once
    another primary reports that node in sync.
    """
    replicas = volume.get("replicas")
    if not replicas or replicas["third"] is None:
        return False
    third = replicas["third"]
    return is_split_brain(third) and third["name"] not in replicas["in_sync"]


def has_diverged(volume: VolumeStatus) -> bool:
    """Return whether the volume is in a split-brain.

    Each node then calls its own replica up-to-date. That must not suggest which one to keep.
    """
    return any(map(is_split_brain, volume["peers"])) or is_split_from_third(volume)


def is_diverged_alone(volume: VolumeStatus) -> bool:
    """Return whether this replica is in a split-brain, and is in sync with no other."""
    return has_diverged(volume) and not any(map(is_peer_in_sync, volume["peers"]))


def problem_code(volume: VolumeStatus) -> str:
    """Return the code of the volume's `problem`; "" without one."""
    return volume["problem"]["code"] if volume["problem"] else ""


def is_stopped(volume: VolumeStatus) -> bool:
    """Return whether the volume is stopped on this node."""
    return problem_code(volume) == "VOLUME_STOPPED"


def is_worker_silent(volume: VolumeStatus) -> bool:
    """Return whether the volume lacks a worker that responds, although it is not stopped."""
    has_no_worker = not volume["worker_pid"] and not is_stopped(volume)
    return has_no_worker or problem_code(volume) == "WORKER_SILENT"


def worker_transition(volume: VolumeStatus) -> str:
    """Return "starting", "restarting" or "stopping" while the worker does that; else ""."""
    state, code = volume.get("worker_state", ""), problem_code(volume)
    if state in ("starting", "restarting", "stopping") and code == "WORKER_SILENT":
        return state
    is_opening = state == "running" and volume["disk_state"] == "diskless" and not code
    return "starting" if is_opening else ""


def is_resuming(volume: VolumeStatus) -> bool:
    """Return whether clients are held until the role of a restarted node is decided."""
    return bool(volume.get("resume_pending") or volume["export"].get("pending"))


def is_opening_area(snapshots: SnapshotsStatus) -> bool:
    """Return whether the replica has yet to open its snapshots. It counts none until then."""
    return snapshots.get("lost_to_fault", False) is None


def rollback_of(volume: VolumeStatus) -> RollbackStatus | None:
    """Return the rollback or the restore that has not ended."""
    return volume["snapshots"]["rollback"] if "snapshots" in volume else None


def is_restoring(volume: VolumeStatus) -> bool:
    """Return whether this node is writing a backup onto the volume."""
    found = rollback_of(volume)
    return found is not None and found["restoring"]


def is_rolling_back(volume: VolumeStatus) -> bool:
    """Return whether this node is primary, and serves once a rollback to a snapshot has ended."""
    return rollback_of(volume) is not None and volume["role"] == "primary"


def is_withheld(volume: VolumeStatus) -> bool:
    """Return whether this node is primary, and keeps clients away from its backing on purpose."""
    return is_rolling_back(volume) or (bool(volume.get("standby")) and volume["role"] == "primary")


def is_in_charge(volume: VolumeStatus) -> bool:
    """Return whether this node serves the volume, or is the working primary of a standby."""
    is_working = volume["problem"] is None and volume["disk_state"] != "failed"
    is_standby = bool(volume.get("standby")) and volume["role"] == "primary"
    return volume["serving"] or (is_standby and is_working)


def is_forwarding(volume: VolumeStatus) -> bool:
    """Return whether the peer executes the requests of this node's clients."""
    forwarding = volume.get("forwarding")
    return forwarding is not None and forwarding["route"] == "peer"


def unfinished_verify(volume: VolumeStatus) -> VerifyRunStatus | None:
    """Return the verify or repair that is running or was stopped."""
    run = verify["run"] if (verify := volume.get("verify")) else None
    return run if run and run["state"] in ("running", "stopped") else None


def is_verify_awaited(volume: VolumeStatus) -> bool:
    """Return whether a verify or a repair runs that an operator has started."""
    run = unfinished_verify(volume)
    return run is not None and run["state"] == "running" and not run.get("is_automatic")


def advice_of_blocker(volume: VolumeStatus, blocker: ProblemStatus) -> Advice:
    """Return a blocker's advice for a reader on this node. That of a peer is for the peer."""
    advice = Advice.from_json(blocker)
    node = blocker.get("node", "")
    return advice.on(node) if any(each["name"] == node for each in volume["peers"]) else advice


def failover_blockers(volume: VolumeStatus) -> list[ProblemStatus]:
    """Return why the volume's automatic failover would not work; nothing without an engine."""
    return failover["blockers"] if (failover := volume.get("failover")) else []


def corrupting_nodes(volume: VolumeStatus) -> list[str]:
    """Return the nodes whose disks keep corrupting the volume's data."""
    return volume["fitness"].get("corrupting_nodes", []) if "fitness" in volume else []


def primary_services(volume: VolumeStatus) -> str | None:
    """Return the state of the services on the primary; None if there is none, or it is unknown."""
    if (services := volume.get("services")) is None:
        return None
    if volume["role"] == "primary":
        return services["state"]
    has_primary = any(peer["role"] == "primary" for peer in volume["peers"])
    return services["peer_state"] if has_primary else None


def holders_of(volume: VolumeStatus) -> list[HolderStatus]:
    """Return the volume's holders, oldest first. There are two during a migration."""
    return [each for each in (volume.get("holder"), volume.get("second_holder")) if each]


def holder_client(node: str) -> str:
    """Return the name by which a holder's device appears among the clients."""
    return f"holder {node}"


def is_holder_client(name: str) -> bool:
    """Return whether this client is a holder's device, which follows the primary by itself."""
    return name.startswith(holder_client(""))


def clients_that_hold(volume: VolumeStatus) -> list[str]:
    """Return the names of the clients that a demotion would have to disconnect."""
    if (forwarding := volume.get("forwarding")) is None or forwarding["refusal"] is not None:
        return [name for name in volume["client_names"] if not is_holder_client(name)]
    return [client["name"] for client in forwarding["clients"] if client["primary_only"]]
