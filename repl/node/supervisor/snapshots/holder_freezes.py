"""Freezing a holder's filesystems for a cut: the primary's side, and that of the holder's node.

The primary repeats `HolderFreeze` until its requests are held, and then sends `HolderThaw`. The
holder thaws by itself when the repeats stop. Only the reply to `HolderThaw` is evidence, because
it covers the whole time. No failure of the holder prevents the snapshot.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from repl.api.commands import HolderFreeze, HolderThaw, JsonObject
from repl.api.declaration import Command
from repl.api.schema import HolderStatus
from repl.attach.host.thawing import MARKER_STEM
from repl.attach.registry import Folder, Phase, Record
from repl.config.constants import NAME_PATTERN
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.attachment_status import current_record
from repl.node.supervisor.services import local_device
from repl.node.supervisor.snapshots import freezing
from repl.node.supervisor.snapshots.freezing import FREEZE_S, FreezeOutcome
from repl.node.tasks import Tasks, set_within

#: How often the primary repeats its request, and for how long one keeps the filesystems frozen.
REPEAT_S: Final = 1.0
LASTS_S: Final = 5.0
LOOK_S: Final = 2.0

#: Runs a command of the whole node on the named node, which may be this one.
RunOn = Callable[[str, Command], Awaitable[JsonObject]]


@contextlib.asynccontextmanager
async def frozen_on_all(
    holders: Sequence[HolderStatus], volume: str, run_on: RunOn
) -> AsyncIterator[FreezeOutcome]:
    """Do as `frozen_on` for each holder. In a migration, either of the two may be writing."""
    outcome = FreezeOutcome()
    async with contextlib.AsyncExitStack() as thaws:
        parts = [await thaws.enter_async_context(frozen_on(it, volume, run_on)) for it in holders]
        yield outcome
    outcome.has_filesystem = all(part.has_filesystem for part in parts)
    outcome.doubts[:0] = [doubt for part in parts for doubt in part.doubts]


@contextlib.asynccontextmanager
async def frozen_on(
    holder: HolderStatus, volume: str, run_on: RunOn
) -> AsyncIterator[FreezeOutcome]:
    """Have the holder keep the volume's filesystems frozen. A failure becomes a doubt."""
    node, cut, outcome, repeats = holder["node"], secrets.token_hex(8), FreezeOutcome(), Tasks()
    request = partial(HolderFreeze, volume=volume, cut=cut, number=holder["number"])

    async def repeat() -> None:
        while True:
            await asyncio.sleep(REPEAT_S)
            with contextlib.suppress(ReplError):  # the reply to the thaw tells the outcome
                await run_on(node, request(again=True))

    try:
        async with asyncio.timeout(FREEZE_S):
            reply = await run_on(node, request())
            while reply.get("done") is not True:
                reply = await run_on(node, request(again=True))
    except TimeoutError:
        outcome.doubts.append(f"the sync on {node} has taken more than {FREEZE_S:g} s")
    except ReplError as error:
        outcome.doubts.append(f"its holder {node} has not frozen it ({error.why} [{error.code}])")
    if outcome.doubts:
        yield outcome
        return
    repeats.start(repeat(), "keep a holder frozen")
    try:
        yield outcome
    finally:
        repeats.cancel()
        try:
            reply = await run_on(node, HolderThaw(volume=volume, cut=cut))
            outcome.has_filesystem = reply.get("has_filesystem") is True
            outcome.doubts += [f"on {node}, {each}" for each in reply.get("doubts", ())]
        except ReplError as error:
            why = f"{error.why} [{error.code}]"
            outcome.doubts.append(f"its holder {node} has not confirmed the freeze ({why})")


@dataclass(slots=True)
class _Freeze:
    """One cut's freeze on the holder's node. It ends when `timer` fires, if not before."""

    timer: asyncio.TimerHandle | None = None
    work: Tasks = field(default_factory=Tasks)
    outcome: FreezeOutcome = field(default_factory=FreezeOutcome)
    is_ready: asyncio.Event = field(default_factory=asyncio.Event)
    may_end: asyncio.Event = field(default_factory=asyncio.Event)


class HolderFreezes:
    """The freezes of this node's devices. `emit` takes a volume, a code and a text."""

    def __init__(self, run: Path, emit: Callable[..., None]) -> None:
        self._run = run
        self._emit = emit
        #: By volume and cut.
        self._freezes: dict[tuple[str, str], _Freeze] = {}
        self._tasks = Tasks()

    def open(self) -> None:
        self._tasks.start(self._thaw_leftovers(), "thaw the devices of holders")

    async def close(self) -> None:
        await self._tasks.close()
        await asyncio.gather(*(each.work.close() for each in self._freezes.values()))

    async def freeze(self, command: HolderFreeze) -> JsonObject:
        """Begin or prolong a freeze, and wait a moment for it. Raises Refused."""
        volume, key = command.volume, (command.volume, command.cut)
        if key not in self._freezes:
            if command.again or not NAME_PATTERN.fullmatch(volume):
                raise _lapsed(volume)
            self._freezes[key] = new = _Freeze()
            new.work.start(self._keep_frozen(new, volume, command.number), "freeze a device")
        freeze = self._freezes[key]
        if freeze.timer is not None:
            freeze.timer.cancel()
        freeze.timer = asyncio.get_running_loop().call_later(LASTS_S, self._give_up, key)
        return {"done": await set_within(freeze.is_ready, REPEAT_S)}

    async def thaw(self, command: HolderThaw) -> JsonObject:
        """End a freeze, and return its evidence. Raises Refused."""
        key = command.volume, command.cut
        if key not in self._freezes or not self._freezes[key].is_ready.is_set():
            raise _lapsed(command.volume)
        freeze = self._freezes.pop(key)
        freeze.may_end.set()
        await freeze.work.wait()
        return {"has_filesystem": freeze.outcome.has_filesystem, "doubts": freeze.outcome.doubts}

    def _give_up(self, key: tuple[str, str]) -> None:
        if (freeze := self._freezes.pop(key, None)) is not None:
            freeze.work.cancel()

    async def _keep_frozen(self, freeze: _Freeze, volume: str, number: int) -> None:
        folder = Folder(self._run, volume)
        try:
            if (record := folder.load()) is None:
                return  # without a device, this node has no write that the volume lacks
            if _works(record, number):
                emit = partial(self._emit, volume)
                async with freezing.frozen(self._run, volume, emit) as freeze.outcome:
                    is_raw = not freeze.outcome.has_filesystem
                    if is_raw and (why := await local_device.write_out(self._run, record.device)):
                        freeze.outcome.doubts.append(f"{record.device} cannot be synced ({why})")
                    freeze.is_ready.set()
                    await freeze.may_end.wait()
            if not (_works(record, number) and _works(folder.load(), number)):
                freeze.outcome.doubts.append("its device has failed, or is coming or going")
        except OSError as error:
            freeze.outcome.doubts.append(f"it cannot be frozen ({error.strerror})")
        finally:
            freeze.is_ready.set()

    async def _thaw_leftovers(self) -> None:
        """Thaw what dead freezers have left frozen on holders' devices, until cancelled.

        A device's monitor does this too, unless it is dead or of release 0.3.
        """
        while True:
            for marker in list(self._run.glob(f"{MARKER_STEM}*")):
                volume = marker.name.removeprefix(MARKER_STEM)
                if current_record(self._run, volume) is None:  # else it is no holder's device
                    await freezing.thaw_leftovers(self._run, volume, partial(self._emit, volume))
            await asyncio.sleep(LOOK_S)


def _works(record: Record | None, number: int) -> bool:
    """Return whether this is the working device of that hold."""
    if record is None or record.holder != number:
        return False
    return record.phase is Phase.ATTACHED and record.guardian.alive


def _lapsed(volume: str) -> Refused:
    why = f"its daemon has restarted, or has not heard from the primary for {LASTS_S:g} s"
    return Refused(f"{volume} is not frozen.", why, "take another snapshot", code="SNAPSHOT_FAILED")
