"""The primary has each device synced before it runs a command that ends that device.

The wait is in the supervisor, and the core knows nothing of it. So it delays no failover.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from repl.api.commands import (
    HolderFreeze,
    HolderSync,
    HolderThaw,
    JsonObject,
    caller_gone,
)
from repl.api.declaration import Command
from repl.api.schema import HolderStatus, VolumeStatus
from repl.messages.errors import Refused, ReplError
from repl.messages.fences import fenced_node
from repl.node.supervisor.commands.call import Call
from repl.node.supervisor.fencing.patience import STALL_S, SyncState

#: How long one command waits. That is enough to find a holder stuck, and leaves the change of
#: holder its own 20 s within the command's time.
ROUND_S: Final = 18.0
#: How long a holder may take for its first answer; and the same if the catalogue calls it down.
SILENT_S: Final = 5.0
DOWN_S: Final = 1.5
RETRY_PAUSE_S: Final = 0.3
_STATES: Final = {state.value: state for state in SyncState}
_PASSING_CODES: Final = ("NODE_UNREACHABLE", "NODE_SILENT")

#: Returns the holds that a command would end. A device on the primary's replica has the number 0.
Ending = Callable[[VolumeStatus], list[HolderStatus]]


async def forward_after_syncs(call: Call, command: Command, ending: Ending) -> JsonObject:
    """Have the worker run the command, once each device that it ends is synced or cannot be.

    Raises Refused (HOLDER_SYNCING) if a sync still makes progress after `ROUND_S`.
    """
    until_s = time.monotonic() + ROUND_S
    asked: list[HolderStatus] = []
    failures: dict[str, str] = {}
    # The holds may change during a sync.
    while holds := _unasked(await call.worker.await_volume(), ending, asked):
        asked += holds
        # One after the other, no round would be long enough to find two devices stuck.
        waits = [_Wait(call, command, hold, until_s).run() for hold in holds]
        results = await asyncio.gather(*waits, return_exceptions=True)
        for hold, why in zip(holds, results, strict=True):
            if isinstance(why, BaseException):
                raise why
            if why:
                failures[hold["node"]] = why
    result = await call.forward(command)
    for node, why in failures.items():
        text = f"The device on {node} was not synced, so its unsynced writes may be lost: {why}"
        call.volumes.emit(call.name, "DEVICE_NOT_SYNCED", text, holder=node)
    return result


def _unasked(status: VolumeStatus, ending: Ending, asked: list[HolderStatus]) -> list[HolderStatus]:
    if status["role"] != "primary":
        return []  # the worker refuses the command
    return [each for each in ending(status) if not (fenced_node(each["node"]) or each in asked)]


class _Wait:
    """One command's wait for one device."""

    def __init__(self, call: Call, command: Command, hold: HolderStatus, until_s: float) -> None:
        self._call = call
        self._command = command
        self._node = hold["node"]
        self._number = hold["number"]
        self._until_s = until_s

    async def run(self) -> str:
        """Return "" if the device is synced, or else why it will not be. Raises Refused."""
        try:
            return await self._await_sync()
        finally:
            self._call.worker.instructions.suspend_limits(self, is_running=False)

    async def _await_sync(self) -> str:
        silence_s = DOWN_S if self._is_down() else SILENT_S
        heard_s = time.monotonic()
        has_taken_writes = False
        while True:
            status = await self._call.worker.await_volume()
            is_frozen = not status["serving"] or status.get("frozen", False)
            has_taken_writes = has_taken_writes or not is_frozen
            try:
                reply = await self._ask(is_frozen, min(silence_s, SILENT_S))
            except ReplError as error:
                if error.code == "PEER_TOO_OLD":
                    return await self._freeze_once()
                if error.code not in _PASSING_CODES or time.monotonic() - heard_s >= silence_s:
                    return f"{self._node} has not answered ({error.why} [{error.code}])"
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                state = _STATES.get(str(reply.get("state")), SyncState.FAILED)
                if state is SyncState.DONE:
                    return ""
                if not state.is_running:
                    return str(reply.get("why") or "its answer cannot be understood")
                # At a low limit, the sync would seem stuck. A writer stays within its limits.
                self._call.worker.instructions.suspend_limits(
                    self, is_running=state is SyncState.RUNNING
                )
                # The sync itself may now fill the link.
                silence_s = STALL_S
                heard_s = time.monotonic()
            self._check_may_wait(has_taken_writes)

    def _is_down(self) -> bool:
        participant = self._call.participant
        return bool(
            participant
            and participant.copy.is_fresh
            and not participant.copy.view().is_up(self._node)
        )

    async def _ask(self, is_frozen: bool, timeout_s: float) -> JsonObject:
        call = self._call
        request = HolderSync(volume=call.name, number=self._number, is_frozen=is_frozen)
        if self._node == call.config.node.name:
            return await call.volumes.device_syncs.advance(request)
        return await call.remote_nodes.run(self._node, request, timeout_s=timeout_s)

    def _check_may_wait(self, has_taken_writes: bool) -> None:
        name = self._call.name
        if not self._call.is_waiting():
            raise caller_gone(self._command.verb)
        if time.monotonic() < self._until_s:
            return
        what = f"{self._node} still has {name}."
        if not has_taken_writes:
            why = f"it has cached writes, and {name} takes none at present"
            raise Refused(what, why, f"replctl status {name}", code="VOLUME_BUSY")
        why = "it is writing its cache back to the volume, and would lose the rest"
        raise Refused(what, why, "repeat the command; the sync goes on", code="HOLDER_SYNCING")

    async def _freeze_once(self) -> str:
        """Sync the device of an older release, as for a snapshot. That reports no progress."""
        name = self._call.name
        run = partial(self._call.remote_nodes.run, self._node)
        cut = secrets.token_hex(8)
        request = partial(HolderFreeze, volume=name, cut=cut, number=self._number)
        # The warden, which fences only nodes that are down, does not wait as long as others.
        limit_s = SILENT_S if self._is_down() else STALL_S
        try:
            async with asyncio.timeout(limit_s):
                reply = await run(request())
                while reply.get("done") is not True:
                    self._call.worker.instructions.suspend_limits(self, is_running=True)
                    reply = await run(request(again=True))
        except TimeoutError:
            return f"{self._node} runs an older release, and its sync has taken over {limit_s:g} s"
        except ReplError as error:
            return f"{self._node} runs an older release ({error.why} [{error.code}])"
        with contextlib.suppress(ReplError):  # the holder then thaws by itself
            await run(HolderThaw(volume=name, cut=cut), timeout_s=DOWN_S)
        return ""
