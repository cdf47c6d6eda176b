"""Run a job outside the sandbox of the daemon's unit, where it can mount and edit files."""

from __future__ import annotations

import asyncio
import json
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
    command = job.command(site.control)
    variables = site.variables | {"PYTHONPATH": own_environment()["PYTHONPATH"]}
    while True:
        ran = await programs.run_on_host(command, variables, site.run)
        try:
            # Progress lines may come before the object.
            start = ("\n" + ran.output).rindex("\n{\n")
            result: dict[str, Any] = json.JSONDecoder().raw_decode(ran.output, start)[0]
        except ValueError:
            raise ReplError(
                f"The process that was to {job.task} has failed.", ran.last_line
            ) from None
        if "error" not in result:
            return result
        if (error := errors.from_json(result["error"])).code != "ATTACH_BUSY":
            raise error
        await asyncio.sleep(BUSY_PAUSE_S)
