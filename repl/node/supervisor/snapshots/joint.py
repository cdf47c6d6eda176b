"""One snapshot of volumes whose primaries are on different nodes.

Each primary takes its own part, and stops at each `Stage` until a coordinator lets it go on. No
part is cut before all are held, and a worker refuses to cut once its hold has lapsed. So if every
part reports its cut, there was a moment at which all volumes had the content of their snapshots.

A part that does not hear from the coordinator gives up by itself. It then releases the requests,
thaws its filesystems and runs `snapshot_after`.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

from repl.api.commands import JsonObject, SnapshotCreate, SnapshotDelete, SnapshotPart
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.snapshots.holder_freezes import LASTS_S, REPEAT_S, RunOn
from repl.node.supervisor.snapshots.taking import Meet, Stage, deletion_of
from repl.node.tasks import Tasks, set_within

#: Takes a node's part. Returns the result of `SnapshotCreate`, and each volume's id in `ids`.
TakePart = Callable[[SnapshotPart, Meet], Awaitable[JsonObject]]
#: Runs a deletion on a node, for a volume. Raises ReplError.
Discard = Callable[[str, str, SnapshotDelete], Awaitable[object]]

_NO_STAGE: Final = 0


async def coordinate(
    parts: Mapping[str, Sequence[str]], command: SnapshotCreate, run_on: RunOn, discard: Discard
) -> list[JsonObject]:
    """Return each part's result. `parts` has the volumes of each node. Raises ReplError."""
    cut = secrets.token_hex(8)
    request = partial(SnapshotPart, cut=cut, name=command.name, for_backup=command.for_backup)
    results: dict[str, JsonObject] = {}
    begun: list[str] = []
    repeats = Tasks()

    async def advance(node: str, stage: Stage) -> None:
        while (reply := await run_on(node, request(stage=stage)))["stage"] < stage:
            pass
        if stage is Stage.CUT:
            results[node] = reply["taken"]

    async def repeat(node: str) -> None:
        while True:
            await asyncio.sleep(REPEAT_S)
            with contextlib.suppress(ReplError):  # the next stage gets the same error
                await run_on(node, request())

    try:
        # A node takes one snapshot at a time. In a fixed order, two coordinators cannot deadlock.
        for node in sorted(parts):
            await run_on(node, request(volumes=",".join(parts[node])))
            begun.append(node)
            repeats.start(repeat(node), "keep a part of a snapshot waiting")
            await advance(node, Stage.CHECKED)
        for stage in (Stage.PREPARED, Stage.FROZEN, Stage.HELD, Stage.CUT):
            steps = (advance(node, stage) for node in parts)
            # Before the cut, the first failure ends the other nodes' pause at once.
            for outcome in await asyncio.gather(*steps, return_exceptions=stage is Stage.CUT):
                if outcome is not None:
                    raise outcome
    except ReplError:
        cancels = [run_on(node, request(cancels=True)) for node in begun]
        deletions = [
            discard(node, volume, deletion_of(command.name, snapshot_id))
            for node, taken in results.items()
            for volume, snapshot_id in taken["ids"].items()
        ]
        await asyncio.gather(*cancels, *deletions, return_exceptions=True)
        raise
    finally:
        repeats.cancel()
    return list(results.values())


class _Part:
    """This node's part of one snapshot."""

    def __init__(self) -> None:
        self.allowed = _NO_STAGE
        self.reached = _NO_STAGE
        self.is_given_up = False
        self.outcome: JsonObject | ReplError | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.changed = asyncio.Event()

    def notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    async def meet(self, stage: Stage) -> None:
        self.reached = stage
        self.notify()
        while self.allowed <= stage and not self.is_given_up:
            await self.changed.wait()
        if self.is_given_up:
            raise _lapsed()


class Parts:
    """The parts that this node takes for coordinators. Their work is among `tasks`."""

    def __init__(self, take: TakePart, tasks: Tasks) -> None:
        self._take = take
        self._tasks = tasks
        self._parts: dict[str, _Part] = {}

    async def step(self, command: SnapshotPart) -> JsonObject:
        """Let a part go on to a stage, and wait a moment for that. Raises the part's error."""
        cut = command.cut
        if command.cancels:
            self._give_up(cut)
            return {"stage": _NO_STAGE, "taken": None}
        if command.volumes and cut not in self._parts:
            self._parts[cut] = _Part()
            self._tasks.start(self._work(self._parts[cut], command), "take a part of a snapshot")
        if (part := self._parts.get(cut)) is None:
            raise _lapsed()
        if part.timer is not None:
            part.timer.cancel()
        part.timer = asyncio.get_running_loop().call_later(LASTS_S, self._give_up, cut)
        if command.stage > part.allowed:
            part.allowed = command.stage
            part.notify()
        if part.reached < command.stage and part.outcome is None:
            await set_within(part.changed, REPEAT_S)
        if isinstance(part.outcome, ReplError):
            raise part.outcome
        return {"stage": part.reached, "taken": part.outcome}

    async def _work(self, part: _Part, command: SnapshotPart) -> None:
        try:
            part.outcome = await self._take(command, part.meet)
            part.reached = Stage.CUT
        except ReplError as error:
            part.outcome = error
        part.notify()

    def _give_up(self, cut: str) -> None:
        if (part := self._parts.pop(cut, None)) is not None:
            part.is_given_up = True
            part.notify()


def _lapsed() -> Refused:
    return Refused(
        "Cannot take one snapshot of these volumes.",
        f"the daemon of a primary has restarted, or was out of reach for {LASTS_S:g} s",
        "see that the nodes are up, and repeat the command:  replctl list",
        code="SNAPSHOT_FAILED",
    )
