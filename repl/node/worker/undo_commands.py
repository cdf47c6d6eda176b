"""The worker's side of `replctl undo`, and the periodic work for the undo area."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from repl.core import queries
from repl.core.model.undo import Room
from repl.core.model.verdict import operator
from repl.node.worker.commands import Args, giver, here
from repl.node.worker.datapath.loop import DataPath
from repl.store.open import Store
from repl.undo.file import State
from repl.vocabulary.errors import NoSuchThing, ReplError
from repl.vocabulary.events import Note, event

UNDO_VERBS: Final = frozenset({"undo", "undo-delete"})
#: The peer hears of the room in steps of this size.
ROOM_STEP_BYTES: Final = 1 << 20


def poll(data_path: DataPath, store: Store, on_event: Callable[[Note], None]) -> None:
    """Emit the undo area's events, and tell the core how much room it has."""
    area = store.undo
    if data_path.volume.failed and area.has_whole_version:
        area.give_up(State.DISK_ERROR, data_path.volume.failed)
    while area.notes:
        on_event(area.notes.popleft())
    free_bytes = area.room_bytes() // ROOM_STEP_BYTES * ROOM_STEP_BYTES
    data_path.volume.set_undo_room(Room(free_bytes, area.has_whole_version))


async def request(data_path: DataPath, store: Store, verb: str, args: Args) -> dict[str, Any]:
    """Run one of `UNDO_VERBS`. Each returns the versions that are left."""
    if verb == "undo-delete":
        await _delete(data_path, store, args["number"], giver(args))
    volume, area = data_path.volume, store.undo
    rooms = volume.query(queries.undo_rooms) | {
        volume.node: Room(area.room_bytes(), area.has_whole_version)
    }
    return {
        "volume": volume.name,
        "node": volume.node,
        "backing": store.backing.path,
        "bytes_max": area.bytes_max,
        "rooms": {
            node: room and {"free_bytes": room.free_bytes, "has_whole": room.has_whole}
            for node, room in rooms.items()
        },
        "versions": await asyncio.to_thread(area.describe),
    }


async def _delete(data_path: DataPath, store: Store, number: int, by: str) -> None:
    what = f"Cannot delete undo version {number} of {here(data_path)}."
    listing = f"replctl undo list {data_path.volume.name}"
    try:
        existed = await asyncio.to_thread(store.undo.delete, number)
    except OSError as error:
        raise ReplError(what, str(error), listing, code="UNDO_FILE") from error
    if not existed:
        raise NoSuchThing(what, "there is no such version", listing, code="NO_SUCH_VERSION")
    text = f"{operator(by)} deleted undo version {number}"
    store.undo.notes.append(event("UNDO_DELETED", text, {"number": number, "by": by}))
