"""The snapshots and the wastebasket's copies that a reload would cost, and their grace.

A reload asks for no confirmation. So a deletion that can wait does, and one that cannot is refused.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from repl.api.commands import SnapshotList
from repl.api.status import is_in_sync
from repl.cluster.catalogue.model.wastebasket import DiscardCause
from repl.config import snapshots
from repl.config.retention import GRACE_S
from repl.config.settings import Config, VolumeSettings
from repl.disk.replica import renaming
from repl.messages.errors import Refused, ReplError
from repl.messages.expiry import NAMED_MAX
from repl.messages.units import describe_duration, format_duration, format_size
from repl.node.supervisor import file_work, grace, removed_volumes
from repl.node.supervisor.volumes import SupervisedVolumes
from repl.node.supervisor.wastebasket import files

_REFUSED: Final = "The configuration was not reloaded."
_PEER_DECIDES: Final = (
    "While the peer is primary, its own settings apply, and it spares only the snapshots from "
    "before its own reload."
)


@dataclass(frozen=True, slots=True)
class Loss:
    """Things that the new configuration deletes sooner than the old one."""

    #: What `grace` calls them, and for how long they stay.
    subject: str
    grace_s: float
    #: The parts of the sentence that announces it.
    things: str
    remedy: str
    #: A lower limit on their space may delete them in spite of the grace.
    may_be_at_once: bool = False
    #: A peer deletes them by its own files and its own grace while it is primary.
    is_shared: bool = False

    def describe(self, *, dry_run: bool) -> str:
        if self.may_be_at_once:
            return f"The lower snapshot_size may at once delete {self.things}."
        verb = "would" if dry_run else "will"
        wait = describe_duration(self.grace_s)
        text = (
            f"The new settings {verb} delete these sooner, but not within {wait}: {self.things}. "
            f"To prevent that, {self.remedy}."
        )
        return f"{text} {_PEER_DECIDES}" if self.is_shared else text


async def of_reload(before: Config, after: Config, volumes: SupervisedVolumes) -> list[Loss]:
    """Return what would go after a grace. Raises Refused if snapshots would go at once."""
    losses = [await _of_wastebasket(before, after)]
    # A volume that the reload renames is known by its backing.
    by_backing = {each.backing: each for each in before.volumes.values()}
    for name, new in after.volumes.items():
        if new.entry_id:
            continue
        old = before.volumes.get(name) or by_backing.get(new.backing)
        is_open = old is not None and _is_open(old.name, volumes)
        if name not in before.volumes and not is_open:
            losses.append(await _of_added(before, old, new))
        if old is not None:
            losses.append(await _of_snapshots(before.node.state_dir, old, new, volumes))
    return [each for each in losses if each is not None]


async def begin_grace(state_dir: str, losses: Sequence[Loss]) -> None:
    """Record each grace, before the new settings take effect. Raises Refused."""
    for each in losses:
        try:
            await file_work.run(grace.begin, state_dir, each.subject, each.grace_s)
        except OSError as error:
            raise Refused(
                _REFUSED,
                f"it would delete {each.things}, and their delay cannot be recorded in "
                f"{state_dir}: {error.strerror}",
                "correct that, or put the old value back. Then:  replctl config reload",
            ) from None


async def _of_wastebasket(before: Config, after: Config) -> Loss | None:
    if before.cluster is None or after.cluster is None:
        return None
    old_s = before.cluster.keep_deleted_s
    if after.cluster.keep_deleted_s >= old_s:
        return None
    try:
        items = await file_work.run(files.read_all, before.node.state_dir, {})
    except OSError as error:
        names = [f"the copies in the wastebasket, which cannot be listed ({error.strerror})"]
    else:
        kept = [each.kept for each in items.values() if each.kept.cause is not DiscardCause.FOUND]
        names = sorted(f"the wastebasket's copy {each.id:016x} of {each.name}" for each in kept)
    remedy = f'put keep_deleted = "{format_duration(old_s)}" back'
    return Loss(grace.WASTEBASKET, min(old_s, GRACE_S), _listed(names), remedy) if names else None


def _is_open(name: str, volumes: SupervisedVolumes) -> bool:
    return name in volumes.workers and not volumes.workers[name].last_volume()["problem"]


async def _of_added(config: Config, old: VolumeSettings | None, new: VolumeSettings) -> Loss | None:
    """Judge a volume that starts with the reload, by the snapshots that its backing has.

    old: its settings under another name. Without them, any count may be a lower one.
    """
    node = config.node
    found = await file_work.run(removed_volumes.stored_snapshots, node.state_dir, node.name, new)
    if found is None:
        return None
    size_bytes = max(found.size_bytes, new.size_bytes)
    limit_bytes = snapshots.limit_bytes(new.snapshot_bytes_max, size_bytes)
    if found.listed and (found.used_bytes > limit_bytes or not limit_bytes):
        names = _listed([each["name"] for each in found.listed])
        raise Refused(
            _REFUSED,
            f"{new.name} has snapshots ({names}) of at least {format_size(found.used_bytes)}, and "
            f"its snapshot_size of {format_size(limit_bytes)} would delete some of them at once",
            f"write [volumes.{new.name}] into the files with a higher snapshot_size, then:  "
            "replctl config reload",
            code="SNAPSHOTS_AT_STAKE",
        )
    former = old.snapshots if old else ()
    sooner = snapshots.sooner(former, new.snapshots, found.listed, int(time.time()))
    at_stake = [f"{new.name}@{each}" for each in sooner]
    if new.peers and snapshots.is_weaker(new.snapshots, former):
        at_stake.append(_only_on_peer(new.name))
    subject = grace.snapshots_of(f"{found.volume_id:016x}")
    remedy = f"give the snapshots of {new.name} their former counts, if those were higher"
    loss = Loss(subject, GRACE_S, _listed(at_stake), remedy, is_shared=bool(new.peers))
    return loss if at_stake else None


async def _stored_subject(state_dir: str, old: VolumeSettings, new: VolumeSettings) -> str:
    """Return the subject of a volume that cannot be asked for its id."""
    with contextlib.suppress(OSError, ReplError):
        if ids := await file_work.run(renaming.volume_ids, state_dir, {old.name: old.backing}):
            return grace.snapshots_of(f"{ids[0]:016x}")
    return grace.snapshots_of(new.name)


async def _of_snapshots(
    state_dir: str, old: VolumeSettings, new: VolumeSettings, volumes: SupervisedVolumes
) -> Loss | None:
    name = old.name
    if name not in volumes.workers:
        return None
    worker = volumes.workers[name]
    size_bytes = max(worker.last_volume()["size_bytes"], new.size_bytes)
    limit_bytes = snapshots.limit_bytes(new.snapshot_bytes_max, size_bytes)
    is_smaller = limit_bytes < snapshots.limit_bytes(old.snapshot_bytes_max, size_bytes)
    is_weaker = snapshots.is_weaker(new.snapshots, old.snapshots)
    if not (is_smaller or is_weaker):
        return None
    remedy = f"put the former snapshot settings of {name} back"
    try:
        listing = await worker.run(SnapshotList())
    except ReplError as error:
        if error.code == "VOLUME_BUSY":
            why = f"it may delete snapshots of {name}, which this node has not opened yet"
            advice = f"wait, or stop {name} if their disk hangs. Then:  replctl config reload"
            raise Refused(_REFUSED, why, advice, code=error.code) from None
        cause = (error.why or error.what).rstrip(".")
        things = f"snapshots of {name} that cannot be listed now ({cause})"
        subject = await _stored_subject(state_dir, old, new)
        # No refusal, because `snapshot_size = 0` is the way to open it without its snapshots.
        return Loss(subject, GRACE_S, things, remedy, is_smaller, is_shared=bool(new.peers))
    held = [each for each in listing["snapshots"] if listing["node"] in each["nodes"]]
    displaced = snapshots.displaced(held, listing["summary"]["used_bytes"], limit_bytes)
    if is_smaller and displaced:
        lost = _listed([f"{name}@{each}" for each in displaced])
        raise Refused(
            _REFUSED,
            f"the lower snapshot_size would delete {lost} at once",
            "check the value and its unit. If you mean it, first delete the snapshots that do not "
            f"fit:  replctl snapshot list {name}",
            code="SNAPSHOTS_AT_STAKE",
        )
    sooner = snapshots.sooner(old.snapshots, new.snapshots, listing["snapshots"], int(time.time()))
    names = [f"{name}@{each}" for each in sooner]
    status = worker.last_volume()
    if is_weaker and status["role"] != "primary" and new.peers and not is_in_sync(status):
        # The peer's reload may have promised to spare snapshots that this node has not heard of.
        names.append(_only_on_peer(name))
    subject = grace.snapshots_of(listing["volume_id"])
    loss = Loss(subject, GRACE_S, _listed(names), remedy, is_shared=bool(new.peers))
    return loss if names else None


def _only_on_peer(name: str) -> str:
    return f"any scheduled snapshots of {name} that only its peer has so far"


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
