"""The Controller service's calls that create, delete, grow and describe volumes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

from grpc import StatusCode

from repl.api.cluster_commands import ClusterCreate, ClusterDelete
from repl.api.commands import Grow, SnapshotCreate, SnapshotDelete
from repl.cluster.catalogue.model import keys
from repl.csi import arguments, capacity
from repl.csi.calls import PENDING, CallFailed, Turns, failure_of, invalid, unless
from repl.csi.cluster import ANYWHERE, NODE_KEY, Cluster, Listed, condition_of, replica_count
from repl.csi.protocol import Fields, Message
from repl.csi.snapshots import CLONE_PREFIX, is_ordered
from repl.messages.errors import ReplError
from repl.messages.fences import fenced_node

#: A call waits this long for a copy or a grow. The orchestrator then repeats it.
WAIT_S: Final = 45


class Volumes:
    """Each public method serves the call of that name."""

    def __init__(self, cluster: Cluster, turns: Turns) -> None:
        self._cluster = cluster
        self._run = cluster.client.run
        self._turns = turns

    def create_volume(self, request: Message) -> Fields:
        arguments.require(request, "name", "volume_capabilities")
        if request.mutable_parameters:
            raise invalid("The driver has no mutable parameters. Use replctl set.")
        name = arguments.own_name(request.name)
        filesystem = arguments.filesystem_for(request.volume_capabilities)
        settings = "\n".join(arguments.settings_of(request.parameters))
        source = _source_of(request, name)
        with self._turns.at(name):
            if (old := self._cluster.find(name)) is not None:
                _require_same(old, request.capacity_range, filesystem, source, settings)
            with self._failing_by_what_is_left(name, source):
                if old is None or self._give_up_placement(name, request):
                    result = self._order(request, name, filesystem, source, settings)
                else:
                    result = self._run(ClusterCreate(name=name, only_wait=True, wait_s=WAIT_S))
                if result["entry"]["is_creating"]:
                    self._renew(result["entry"], settings)
                    why = "; ".join(f"{each['node']}: {each['why']}" for each in result["waiting"])
                    raise CallFailed(StatusCode.ABORTED, f"{name} is still being created: {why}.")
                self._end_cloning(name, source)
        return {"volume": _described(result["entry"])}

    @contextlib.contextmanager
    def _failing_by_what_is_left(self, name: str, source: str) -> Iterator[None]:
        """Clean up after a failure that leaves no volume. Report any other as pending.

        After a final status, the provisioner assumes that there is no volume. If the claim is then
        deleted, nothing would ever delete the volume.
        """
        try:
            yield
        except (ReplError, CallFailed) as error:
            if self._cluster.find(name) is None:
                self._end_cloning(name, source)
                raise
            failure = error if isinstance(error, CallFailed) else failure_of(error)
            if failure.status in (*PENDING, StatusCode.ALREADY_EXISTS):
                raise
            raise CallFailed(StatusCode.ABORTED, str(failure)) from error

    def _give_up_placement(self, name: str, request: Message) -> bool:
        """Delete an unfinished volume that waits for a dead node, if other nodes can take it.

        Return whether it is deleted. The provisioner repeats only a call that has never succeeded,
        so no pod has used the volume. Its tombstone stops the dead node's replica at its return.
        """
        nodes, volumes, stale = self._cluster.read()
        volume = volumes.get(name)
        # A volume that is being restored from a backup counts as being created too.
        if stale or volume is None or not volume["is_creating"] or volume.get("recovery"):
            return False
        # A volume that starts on one replica does not wait for its second node.
        needed = 1 if request.parameters.get(arguments.ALLOW_DEGRADED) == "true" else 2
        has_started = needed == 1 and volume["primary"]
        if has_started or all(nodes[each]["up"] for each in volume["nodes"]):
            return False
        able = [
            each
            for each in nodes.values()
            if each["up"] and each["state"] == "active"
            if each["name"] in volume["nodes"] or each["room_bytes"] >= volume["size_bytes"]
        ]
        if len({capacity.zone_of(each) for each in able}) < needed:
            return False
        if needed > 1 and len(able) < replica_count(volume):
            return False
        self._run(ClusterDelete(name=name, id=volume["id"], wait_s=5))
        return True

    def _renew(self, volume: Listed, settings: str) -> None:
        """Repeat an unfinished order. A node that returns does not act on an old one."""
        same = {key: volume[key] for key in ("name", "size_bytes", "source", "filesystem")}
        with contextlib.suppress(ReplError):  # the orchestrator calls again
            self._run(ClusterCreate(**same, settings=settings, wait_s=0))

    def _order(
        self, request: Message, name: str, filesystem: str, source: str, settings: str
    ) -> Fields:
        """Create the volume, with its first primary on the pod's node if that has room."""
        wanted = request.capacity_range
        if source:
            size_bytes = arguments.size_in(wanted, self._begin_copy(name, source, filesystem))
        else:
            least_bytes = arguments.XFS_BYTES_MIN if filesystem == "xfs" else 0
            size_bytes = arguments.size_in(wanted, least_bytes, arguments.DEFAULT_BYTES)

        # An older daemon refuses an argument that it does not know.
        later: Fields = {}
        if request.parameters.get(arguments.ALLOW_DEGRADED) == "true":
            later["allow_degraded"] = True

        def on(node: str) -> Fields:
            order = ClusterCreate(
                name=name,
                size_bytes=size_bytes,
                source=source,
                nodes=node,
                filesystem="" if source else filesystem,
                settings=settings,
                wait_s=WAIT_S,
                **later,
            )
            if claim := arguments.pvc_of(request, filesystem):
                # An older daemon makes the volume without it. Any other mistake shows again below.
                with unless("USAGE", "DAEMON_TOO_OLD"):
                    return self._run(ClusterCreate(**vars(order), pvc=claim))
            return self._run(order)

        if node := _preferred_node(request.accessibility_requirements):
            with unless("NO_PLACE", "NO_SUCH_NODE"):
                return on(node)
        return on("")

    def _begin_copy(self, name: str, source: str, filesystem: str) -> int:
        """Return the size of the snapshot to copy. For a clone, take it first."""
        volume, _, snapshot = source.partition("@")
        theirs = self._cluster.volume(volume)["filesystem"]
        if filesystem and theirs not in ("", filesystem):
            raise invalid(
                f"{volume} holds {theirs}, so its copy cannot be mounted as {filesystem}."
            )
        if snapshot == CLONE_PREFIX + name:
            with unless("SNAPSHOT_EXISTS"):
                self._run(SnapshotCreate(name=snapshot), volume)
        if (found := self._cluster.snapshots(volume).get(snapshot)) is None:
            raise CallFailed(StatusCode.NOT_FOUND, f"There is no snapshot {source!r}.")
        return found["size_bytes"]

    def _end_cloning(self, name: str, source: str) -> None:
        """Delete the snapshot that was taken for a clone, if there is one."""
        volume, _, snapshot = source.partition("@")
        if snapshot == CLONE_PREFIX + name and self._cluster.find(volume) is not None:
            with unless("NO_SUCH_SNAPSHOT"):
                self._run(SnapshotDelete(name=snapshot), volume)

    def delete_volume(self, request: Message) -> Fields:
        """Refuse while the volume has snapshots that someone has ordered: they would go with it."""
        arguments.require(request, "volume_id")
        name = request.volume_id
        with self._turns.at(name):
            if (volume := self._cluster.find(name)) is None:
                return {}
            snapshots = {} if volume["is_creating"] else self._cluster.snapshots(name)
            if kept := [each["name"] for each in snapshots.values() if is_ordered(each)]:
                text = f"{name} has snapshots, such as {kept[0]}. Delete them first."
                raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
            for each in self._cluster.read()[1].values():
                if each["is_creating"] and each["source"].startswith(f"{name}@"):
                    text = f"{name} is being copied to {each['name']}."
                    raise CallFailed(StatusCode.FAILED_PRECONDITION, text)
            # A node that is down removes its replica when it returns.
            self._run(ClusterDelete(name=name, id=volume["id"], wait_s=5))
            with unless("SNAPSHOT_IN_USE"):
                self._end_cloning(name, volume["source"])
        return {}

    def controller_expand_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "capacity_range")
        name, deadline_s = request.volume_id, time.monotonic() + WAIT_S
        with self._turns.at(name):
            self._cluster.volume(name)
            size_bytes = arguments.size_in(request.capacity_range, self._cluster.size_bytes(name))
            # A device or a filesystem that does not follow is left to the Node service.
            with unless("GROW_INCOMPLETE"), _lack_of_space_as_final():
                while not self._run(Grow(size_bytes=size_bytes), name)["done"]:
                    if time.monotonic() > deadline_s:
                        break
            if self._cluster.size_bytes(name) < size_bytes:
                text = f"{name} has not grown yet. See replctl status {name}."
                raise CallFailed(StatusCode.ABORTED, text)
        return {"capacity_bytes": size_bytes, "node_expansion_required": True}

    def validate_volume_capabilities(self, request: Message) -> Fields:
        arguments.require(request, "volume_id", "volume_capabilities")
        volume = self._cluster.volume(request.volume_id)
        if why := arguments.why_unsupported(request.volume_capabilities):
            return {"message": why}
        named = {each.mount.fs_type for each in request.volume_capabilities} - {""}
        if volume["filesystem"] and named - {volume["filesystem"]}:
            return {"message": f"The volume was made with {volume['filesystem']}."}
        if not _has_settings(volume, arguments.settings_of(request.parameters)):
            return {"message": "The volume has other parameters."}
        fields = ("volume_context", "volume_capabilities", "parameters")
        return {"confirmed": {field: getattr(request, field) for field in fields}}

    def controller_get_volume(self, request: Message) -> Fields:
        arguments.require(request, "volume_id")
        return _entry(self._cluster.volume(request.volume_id))

    def list_volumes(self, request: Message) -> Fields:
        _nodes, volumes, _stale = self._cluster.read()
        return arguments.page_of({name: _entry(each) for name, each in volumes.items()}, request)

    def get_capacity(self, request: Message) -> Fields:
        """Each byte needs free space on two or three nodes. The answer is the same for every node.

        The scheduler keeps new claims from the nodes without capacity, and says only that they lack
        room. So a node that is away counts, and no parameter is checked: CreateVolume names those.
        """
        # Some releases of the provisioner send a capability without an access mode.
        capabilities = [each for each in request.volume_capabilities if each.access_mode.mode]
        nodes, _volumes, _stale = self._cluster.read()
        node = request.accessible_topology.segments.get(NODE_KEY)
        if arguments.why_unsupported(capabilities) or (node and node not in nodes):
            return {"maximum_volume_size": {}}
        usable = [each for each in nodes.values() if each["state"] in ("active", "drained")]
        replicas = arguments.replicas_of(request.parameters) or self._cluster.default_replicas()
        return {
            "available_capacity": capacity.total_bytes(usable, replicas),
            "maximum_volume_size": {"value": capacity.largest_volume_bytes(usable, replicas)},
        }


@contextlib.contextmanager
def _lack_of_space_as_final() -> Iterator[None]:
    """Report a size that does not fit as OUT_OF_RANGE.

    After RESOURCE_EXHAUSTED, the resizer would insist on that size even if the claim is lowered.
    """
    try:
        yield
    except ReplError as error:
        failure = failure_of(error)
        if failure.status is not StatusCode.RESOURCE_EXHAUSTED:
            raise
        raise CallFailed(StatusCode.OUT_OF_RANGE, str(failure)) from error


def _source_of(request: Message, name: str) -> str:
    """Return the VOL@SNAPSHOT that a new volume copies, or ""."""
    if not request.HasField("volume_content_source"):
        return ""
    content = request.volume_content_source
    if content.volume.volume_id:
        return f"{content.volume.volume_id}@{CLONE_PREFIX}{name}"
    arguments.require(content.snapshot, "snapshot_id")
    return str(content.snapshot.snapshot_id)


def _preferred_node(requirement: Message) -> str:
    """Return the node that the orchestrator wants most, or ""."""
    known = {*ANYWHERE, NODE_KEY}
    if requirement.requisite and not any(known & {*t.segments} for t in requirement.requisite):
        text = "No node of the cluster is in the required topology."
        raise CallFailed(StatusCode.RESOURCE_EXHAUSTED, text)
    wanted = (
        each.segments.get(NODE_KEY) for each in (*requirement.preferred, *requirement.requisite)
    )
    return next(filter(None, wanted), "")


def _require_same(
    old: Listed, wanted: Message, filesystem: str, source: str, settings: str
) -> None:
    """Raise ALREADY_EXISTS unless the volume is what a repeated request asks for."""
    size_bytes = old["size_bytes"]
    if not (
        wanted.required_bytes <= size_bytes <= (wanted.limit_bytes or size_bytes)
        and old["source"] == source
        and old["filesystem"] in ("", filesystem)
        and _has_settings(old, settings.splitlines())
    ):
        text = f"{old['name']} exists with another size, source, filesystem or parameter."
        raise CallFailed(StatusCode.ALREADY_EXISTS, text)


def _has_settings(volume: Listed, settings: list[str]) -> bool:
    name, count = volume["name"], replica_count(volume)
    if keys.replicas_in(name, settings, count) not in (None, count):
        return False
    return bool(keys.edited(name, volume["settings"], settings) == volume["settings"])


def _described(volume: Listed) -> Fields:
    found = {
        "volume_id": volume["name"],
        "capacity_bytes": volume["size_bytes"],
        "accessible_topology": [{"segments": ANYWHERE}],
    }
    origin, _, snapshot = volume["source"].partition("@")
    if snapshot == CLONE_PREFIX + volume["name"]:
        found["content_source"] = {"volume": {"volume_id": origin}}
    elif snapshot:
        found["content_source"] = {"snapshot": {"snapshot_id": volume["source"]}}
    return found


def _entry(volume: Listed) -> Fields:
    # The attacher publishes again where a hold has ended, as after the loss of both nodes' power.
    holders = [volume["holder"]] if volume["holder"] and not fenced_node(volume["holder"]) else []
    status = {"published_node_ids": holders, "volume_condition": condition_of(volume)}
    return {"volume": _described(volume), "status": status}
