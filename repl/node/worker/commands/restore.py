"""The worker's part of a restore onto a volume, and of `replctl backup activate`."""

from __future__ import annotations

import re
import time

from repl.api import standby
from repl.api.commands import (
    Activate,
    ActivationMarked,
    JsonObject,
    RestoreBegin,
    RestoreFinish,
    RestoreWrite,
)
from repl.core import actions
from repl.core.model.lineage import STANDBY_CHARACTERS_MAX
from repl.core.model.verdict import Verdict
from repl.messages.errors import UsageError
from repl.node.worker import restore_export
from repl.node.worker.commands.call import Call, handles, require_granted, retry
from repl.node.worker.commands.snapshots import require_no_clients

_LINE = re.compile("[0-7][0-9a-f]{15}")


def _what(call: Call) -> str:
    return f"Cannot restore onto {call.served.name}"


@handles(RestoreBegin)
async def begin(call: Call, command: RestoreBegin) -> JsonObject:
    stem = "before-update" if command.standby and not command.keeps_undo else "before-restore"
    undo_name = time.strftime(f"{stem}-%Y%m%d-%H%M%S", time.gmtime())

    async def attempt() -> Verdict:
        require_no_clients(call, _what(call))
        # A later release may have added fields, which the caller has not seen.
        text = call.volume.snapshots.standby
        is_known = standby.decode(text) == standby.decode(command.standby)
        followed = text if is_known else command.standby
        return await call.ask(actions.BeginRestore(undo_name, followed, command.dry_run))

    verdict = await retry(attempt, call.is_wanted)
    result = require_granted(_what(call), verdict)
    if command.dry_run:
        return result
    fields = verdict.cause.fields
    export = f"{call.served.name}@{restore_export.name_of(fields['restore_id'])}"
    return {"ticket": fields["restore_id"], "export": export, "undo": fields["undo"]}


@handles(RestoreWrite)
async def allow_writes(call: Call, command: RestoreWrite) -> JsonObject:
    action = actions.AllowRestoreWrites(command.ticket, command.replaced_bytes)
    return require_granted(_what(call), await call.ask(action))


@handles(RestoreFinish)
async def finish(call: Call, command: RestoreFinish) -> JsonObject:
    text = standby.encode(standby.decode(command.standby))
    if len(text) > STANDBY_CHARACTERS_MAX:
        why = f"the store's address and paths have over {STANDBY_CHARACTERS_MAX} characters"
        raise UsageError(f"{_what(call)}.", why, "name the store in the configuration")
    action = actions.FinishRestore(command.ticket, standby.snapshot_name(command.backup), text)
    return require_granted(_what(call), await call.ask(action))


@handles(Activate)
async def activate(call: Call, _command: Activate) -> JsonObject:
    async def attempt() -> Verdict:
        followed = standby.decode(call.volume.snapshots.standby)
        line = followed["line"] if followed else ""
        return await call.ask(actions.Activate(int(line, 16) if _LINE.fullmatch(line) else 0))

    return require_granted(
        f"Cannot activate {call.served.name}", await retry(attempt, call.is_wanted)
    )


@handles(ActivationMarked)
async def note_mark(call: Call, command: ActivationMarked) -> JsonObject:
    async def attempt() -> Verdict:
        record = call.volume.record
        is_meant = not record.fresh and f"{record.line.root:016x}" == command.root_line
        return await call.ask(
            actions.ConfirmActivation(record.generation.followed if is_meant else "")
        )

    return require_granted(f"Cannot record the mark of {call.served.name}", await retry(attempt))
