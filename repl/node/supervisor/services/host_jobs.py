"""Run a job outside the sandbox of the daemon's unit, where it can mount and edit files."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from repl.api.jobs import (
    Job,
)
from repl.messages import errors
from repl.messages.errors import ReplError
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.site import Site
from repl.system.spawn import own_environment

BUSY_PAUSE_S: Final = 0.3


async def run(site: Site, job: Job) -> dict[str, Any]:
    """Return a job's result, or raise its ReplError. Wait while a command works on the device."""
    while True:
        try:
            return await run_once(site.control, job, site.variables)
        except ReplError as error:
            if error.code != "ATTACH_BUSY":
                raise
        await asyncio.sleep(BUSY_PAUSE_S)


async def run_once(control: Path, job: Job, variables: Mapping[str, str]) -> dict[str, Any]:
    """Return the result of a job that gets these environment variables, or raise its ReplError."""
    environment = {**variables, "PYTHONPATH": own_environment()["PYTHONPATH"]}
    ran = await programs.run_on_host(job.command(control), environment, control.parent)
    try:
        # Progress lines may come before the object.
        start = ("\n" + ran.output).rindex("\n{\n")
        result: dict[str, Any] = json.JSONDecoder().raw_decode(ran.output, start)[0]
    except ValueError:
        raise ReplError(f"The process that was to {job.task} has failed.", ran.last_line) from None
    if "error" in result:
        raise errors.from_json(result["error"])
    return result
