"""What a reload says about the backups that a weaker schedule will delete."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

from repl.config import retention
from repl.config.backups import BackupSettings
from repl.config.settings import Config
from repl.messages.errors import ReplError
from repl.messages.expiry import describe_expiries, describe_unknown_expiry
from repl.node.supervisor.volumes import SupervisedVolumes

#: Each question to a store is a process. So many run at a time, and all of them for so long.
AT_A_TIME: Final = 4
TOTAL_S: Final = 30.0


def weakened(before: Config, after: Config) -> dict[str, BackupSettings]:
    """Return the new schedules that can delete backups which the old settings leave alone."""
    found = {}
    for name, volume in after.volumes.items():
        new = volume.backup
        if new is None:
            continue
        old = before.volumes[name].backup if name in before.volumes else None
        if old is not None and before.stores[old.store].url != after.stores[new.store].url:
            old = None
        if retention.weakens(old, new):
            found[name] = new
    return found


async def notes(
    before: Config, after: Config, volumes: SupervisedVolumes, *, dry_run: bool
) -> list[str]:
    """Ask the stores, and return the sentences. A store that fails does not fail the reload."""
    schedules = weakened(before, after)
    found = {name: [describe_unknown_expiry(name, "the store is slow")] for name in schedules}
    slots = asyncio.Semaphore(AT_A_TIME)

    async def ask(name: str, schedule: BackupSettings) -> None:
        if name not in volumes.workers:
            found[name] = [describe_unknown_expiry(name, "the volume does not run here yet")]
            return
        backups = volumes[name].backups
        try:
            async with slots:
                store = after.stores[schedule.store]
                groups = await backups.forecast(store, dict(schedule.keep), schedule.every_s)
        except ReplError as error:
            found[name] = [describe_unknown_expiry(name, f"{error.what.rstrip('.')}: {error.why}")]
            return
        verb = "would" if dry_run else "will"
        found[name] = [f"{name}: {each}" for each in describe_expiries(groups, time.time(), verb)]
        peer = backups.tracker.theirs
        if groups and peer["store"] and not peer["keep_token"]:
            found[name].append(
                f"The peer of {name} runs release 0.4 or older, which would delete them at once. "
                "Upgrade it before you change keep there."
            )
        elif (
            any("every_s" in each for each in groups)
            and peer["store"]
            and not peer["knows_periods"]
        ):
            found[name].append(
                f"The peer of {name} runs release 0.5, which would not wait for a day. "
                "Upgrade it before you change every there."
            )

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TOTAL_S):
            await asyncio.gather(*(ask(name, each) for name, each in schedules.items()))
    return [note for each in found.values() for note in each]
