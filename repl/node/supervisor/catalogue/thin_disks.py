"""This node's over-committed disks: their warnings, their reserve, and what must stay off them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Final

from repl.api.problems import with_advice
from repl.api.schema import VolumeStatus
from repl.cluster.catalogue.model.entries import PlacedReplica
from repl.cluster.catalogue.model.reports import ClusterView, DiskReport
from repl.cluster.catalogue.views import shortage
from repl.cluster.setup import separation
from repl.config.settings import Config
from repl.disk.replica import reserve
from repl.messages.errors import NoSuchThing, Refused
from repl.node.supervisor import file_work
from repl.node.supervisor.catalogue.loads import Loads
from repl.node.supervisor.volumes import SupervisedVolumes

ANSWER_TIMEOUT_S: Final = 5.0


def with_warnings(
    view: ClusterView,
    node: str,
    disks: Sequence[DiskReport],
    loads: Mapping[str, shortage.Load],
) -> tuple[DiskReport, ...]:
    """Return a node's new measurements with a warning about each disk that fills up."""
    own = replace(view.reports[node], disks=tuple(disks))
    view = replace(view, reports={**view.reports, node: own})
    return tuple(
        replace(each, warning=shortage.warning_of(view, node, each, loads) or each.warning)
        for each in disks
    )


def loads_of(
    history: Loads, volumes: SupervisedVolumes, replicas: Mapping[str, PlacedReplica]
) -> dict[str, shortage.Load]:
    """Sample the replicas whose usage is known. Both they and the result are by volume."""
    history.keep_only([each.id for each in replicas.values()])
    loads = {}
    for name, replica in replicas.items():
        measured = volumes.usage.measurement_of(name)
        if measured is not None and name in volumes.workers:
            load = history.measure(replica.id, *measured, time.monotonic())
            is_full = bool(volumes.workers[name].last_volume().get("disk_full"))
            loads[name] = replace(load, is_full=is_full)
    return loads


def with_way_out(status: VolumeStatus, disk: DiskReport | None) -> VolumeStatus:
    """Give a replica that has found no space the advice for its disk."""
    if not status.get("disk_full") or disk is None or disk.warning is None:
        return status
    return with_advice(status, disk.warning.advice)


async def paths_of(config: Config, folders: Collection[str]) -> dict[str, bool]:
    """Return `NodeReport.overcommitted_paths`, with these directories. Raises OSError."""

    def look() -> dict[str, bool]:
        return separation.map_of(separation.overcommitted_disks(config), folders)

    async with asyncio.timeout(ANSWER_TIMEOUT_S):
        return await file_work.run(look)


async def release(config: Config, disks: Sequence[DiskReport], path: str) -> int:
    """Free the reserve of a disk's filesystem, and return its size. Raises ReplError."""
    node = config.node.name
    what = f"No reserve of {path} on {node} is released."
    disk = next((each for each in disks if each.path == path), None)
    if disk is None:
        raise NoSuchThing(what, "the node has no such disk", "replctl list", code="NO_SUCH_DISK")
    if disk.trouble is not None:
        raise Refused(what, disk.trouble.why, disk.trouble.advice, code=disk.trouble.code)
    if not disk.is_thin:
        why = "that disk is not over-committed, so it has none"
        raise Refused(what, why, f"free some space in {path} on {node}", code="NO_RESERVE")
    folders = [each.path for each in disks if each.filesystem == disk.filesystem]
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            return sum([await file_work.run(reserve.release, each) for each in folders])
    except OSError as error:
        why = error.strerror or "the disk does not answer"
        raise Refused(what, why, "check that disk:  dmesg", code="DISK_UNUSABLE") from None
