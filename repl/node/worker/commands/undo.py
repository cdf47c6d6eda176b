"""The commands of `replctl undo`. Each returns the versions that are left."""

from __future__ import annotations

import asyncio

from repl.api.binding import require_meant_part
from repl.api.commands import JsonObject, UndoDelete, UndoList
from repl.core import queries
from repl.core.model.undo import Room
from repl.messages.errors import NoSuchThing, ReplError
from repl.messages.events import event
from repl.messages.wording.reasons import operator
from repl.node.worker.commands.call import Call, handles


@handles(UndoList)
async def list_versions(call: Call, _command: UndoList) -> JsonObject:
    volume, engine = call.volume, call.served.require_open()
    files, area = engine.files, engine.files.undo
    engine.disk_watch.undo_free_bytes = await asyncio.to_thread(area.room_bytes)
    own = Room(engine.disk_watch.undo_free_bytes, area.has_whole_version)
    return {
        "volume": volume.name,
        "node": volume.node,
        "backing": files.backing.path,
        "bytes_max": area.bytes_max,
        "rooms": {
            node: room and {"free_bytes": room.free_bytes, "has_whole": room.has_whole}
            for node, room in (volume.query(queries.undo_rooms) | {volume.node: own}).items()
        },
        "versions": await asyncio.to_thread(area.describe),
    }


@handles(UndoDelete)
async def delete(call: Call, command: UndoDelete) -> JsonObject:
    area, number, by = call.served.require_open().files.undo, command.number, command.by
    what = f"Cannot delete undo version {number} of {call.here}."
    listing = f"replctl undo list {call.served.name}"
    for each in await asyncio.to_thread(area.describe):
        if each["number"] == number:
            made_at = str(each["made_at_s"])
            require_meant_part(command.meant, made_at, f"Undo version {number}", listing)
    try:
        existed = await asyncio.to_thread(area.delete, number)
    except OSError as error:
        raise ReplError(what, str(error), listing, code="UNDO_FILE") from error
    if not existed:
        raise NoSuchThing(what, "there is no such version", listing, code="NO_SUCH_VERSION")
    text = f"{operator(by)} deleted undo version {number}"
    area.notes.append(event("UNDO_DELETED", text, {"number": number, "by": by}))
    return await list_versions(call, command)
