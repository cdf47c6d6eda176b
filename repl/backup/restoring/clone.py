"""Fill a new volume with a snapshot of another one, as a restore that keeps clients out."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from repl.api.client import Client
from repl.api.commands import (
    RestoreBegin,
    RestoreFinish,
    RestoreWrite,
    SnapshotDelete,
    SnapshotList,
)
from repl.api.progress_file import ProgressFile
from repl.api.snapshots import suspect_refusal
from repl.api.standby import COPY_ID
from repl.attach.client.connect import NoConnection
from repl.attach.client.export_image import ExportImage, Unreadable
from repl.backup.restoring.apply import Target, Writer
from repl.backup.taking.snapshot import listed_damage
from repl.messages.errors import Refused
from repl.system.images import filled

#: The job rewrites chunks of this size, because a write must cover a whole block of the bitmap.
REPLACED_BYTES: Final = 128 << 10


def clone(target: Target, export: str, snapshot_id: str) -> None:
    """Copy VOL@SNAPSHOT onto a new volume, unless that is done. Raises ReplError.

    A volume that has begun as a seed of that snapshot needs only its damaged blocks.
    """
    # Each attempt takes a snapshot to roll back to. Only one that has succeeded deletes them.
    if _named(target, "rollback") or not _named(target, "restored"):
        _copy(target, export, snapshot_id)
    undos = _named(target, "rollback")
    _require_unfinished(target, export)
    for name in undos:
        target.client.run(SnapshotDelete(name=name), target.volume)


def _require_unfinished(target: Target, export: str) -> None:
    """Raise Refused if the volume admits clients.

    This process can outlive its daemon, and the next daemon then makes the copy with another one.
    """
    # A daemon of release 0.3 does not tell.
    if not target.client.volume(target.volume).get("is_creating", True):
        what = f"{export} is not copied."
        why = f"the creation of {target.volume} has finished meanwhile"
        raise Refused(what, why, f"replctl list {target.volume}", code="RESTORE_INTERRUPTED")


def _named(target: Target, kind: str) -> list[str]:
    listed = target.client.run(SnapshotList(), target.volume)["snapshots"]
    return [each["name"] for each in listed if each["kind"] == kind]


def _require_usable(client: Client, what: str, source: str, snapshot_id: str) -> None:
    """Raise Refused if the snapshot is gone, or if this node's copy of it is suspect."""
    listing = client.run(SnapshotList(), source)
    found = next((each for each in listing["snapshots"] if each["id"] == snapshot_id), None)
    if found is None:
        advice = f"replctl snapshot list {source}"
        raise Refused(what, "it was deleted meanwhile", advice, code="SNAPSHOT_FAILED")
    if listing["node"] in found.get("suspect_on", ()):
        raise suspect_refusal(what, source, found["name"], listing["node"])


def _damaged_chunks(target: Target) -> Iterator[tuple[int, int]]:
    """Yield the offset and length of each chunk in which a verify or a read has found damage."""
    size_bytes = target.client.volume(target.volume)["size_bytes"]
    starts: set[int] = set()
    for each in listed_damage(target.client, target.volume):
        if each["lost"] or each["damaged_on"]:
            first = each["offset"] - each["offset"] % REPLACED_BYTES
            starts.update(range(first, each["offset"] + each["length"], REPLACED_BYTES))
    for start in sorted(starts):
        yield start, min(REPLACED_BYTES, size_bytes - start)


def _replace_damage(target: Target, image: ExportImage, writer: Writer) -> None:
    """Write the zeroes too, because damage may have taken the place of a hole."""
    for offset, length in _damaged_chunks(target):
        held_bytes = min(length, image.size_bytes - offset)
        data = image.read(offset, held_bytes) if held_bytes > 0 else b""
        writer.send(offset, length, memoryview(data.ljust(length, b"\0")))


def _write_data(target: Target, image: ExportImage, writer: Writer) -> None:
    progress = ProgressFile(Path(target.client.socket_path).parent, target.volume)
    try:
        total_bytes = image.count_data_bytes()
        done_bytes = 0
        for offset, data in image.pieces():
            progress.write(done_bytes, total_bytes)
            done_bytes += len(data)
            for start, end in filled(data):
                part = memoryview(data)[start:end]
                writer.send(offset + start, len(part), part)
    finally:
        progress.remove()


def _copy(target: Target, export: str, snapshot_id: str) -> None:
    client, volume, (source, _, _) = target.client, target.volume, export.partition("@")
    what = f"{export} is not copied."
    _require_usable(client, what, source, snapshot_id)
    try:
        with contextlib.ExitStack() as stack:
            image = ExportImage(target.address, export, f"snapshot {snapshot_id}")
            stack.callback(image.close)
            _require_unfinished(target, export)
            begun = client.run(RestoreBegin(), volume)
            writer = Writer(target.address, begun["export"])
            stack.callback(writer.close)
            _require_unfinished(target, export)  # from here on, the restore keeps clients out
            client.run(RestoreWrite(ticket=begun["ticket"]), volume)
            if client.volume(volume).get("seed_id") == snapshot_id:
                _replace_damage(target, image, writer)
            else:
                _write_data(target, image, writer)
            writer.drain()
            # The holes are asked for on other connections, which a suspect copy would answer.
            _require_usable(client, what, source, snapshot_id)
            client.run(RestoreFinish(ticket=begun["ticket"], backup=COPY_ID), volume)
    except Unreadable as error:
        raise Refused(
            f"The snapshot of {source} is not copied.",
            f"byte {error.offset} cannot be read: it is damaged, or the snapshot was deleted to "
            "free space",
            f"replctl verify {source} --heal",
            code="SNAPSHOT_FAILED",
        ) from error
    except (NoConnection, OSError) as error:
        advice = "replctl status"
        raise Refused(what, str(error), advice, code="RESTORE_INTERRUPTED") from error
