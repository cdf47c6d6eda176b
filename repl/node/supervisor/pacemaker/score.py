"""A resource's promotion score on this node, kept equal to what the core reports."""

from __future__ import annotations

import asyncio
from typing import Final

from repl.node.logs import RepeatLimit, logger
from repl.node.supervisor.pacemaker import tools
from repl.node.supervisor.pacemaker.output import PacemakerError
from repl.node.tasks import Tasks

RETRY_PAUSE_S: Final = 1.0
#: After these, the next change or the agent's next monitor tries again.
ATTEMPTS_MAX: Final = 3


class Score:
    """One score. It is written only if it differs, because a change aborts a transition."""

    def __init__(self, resource: str, node: str) -> None:
        self.resource = resource
        self._node = node
        self._wanted = ""
        #: Pacemaker's value, which is "" for no score. None while it has to be read.
        self._written: str | None = None
        self._writing = Tasks()
        self._log_limit = RepeatLimit()

    def set(self, score: int | None) -> None:
        """Start to write the score, or to remove it for None."""
        assert score is None or score >= 0, "a negative score makes Pacemaker stop the instance"
        wanted = "" if score is None else str(score)
        if wanted != self._wanted:
            self._wanted = wanted
            self._start()

    def repair(self) -> None:
        """Start to compare the score with Pacemaker's, which is lost when Pacemaker restarts."""
        if not self._writing:
            self._written = None
            self._start()

    async def wait_written(self, timeout_s: float) -> None:
        """Wait until no write is under way, for at most `timeout_s`."""
        await self._writing.wait(timeout_s)

    async def close(self) -> None:
        await self._writing.close()

    def _start(self) -> None:
        if not self._writing:
            self._writing.start(self._write(), f"write the score of {self.resource}")

    async def _write(self) -> None:
        attribute = f"master-{self.resource}"
        for _ in range(ATTEMPTS_MAX):
            try:
                if self._written is None:
                    self._written = (await tools.read_attribute(attribute)).get(self._node, "")
                while (wanted := self._wanted) != self._written:
                    await tools.write_attribute(attribute, wanted)
                    self._written = wanted
                return
            except PacemakerError as error:
                self._written = None
                text = f"The promotion score of {self.resource} was not written: {error}."
                self._log_limit.write(logger("pacemaker").warning, "score", text)
                await asyncio.sleep(RETRY_PAUSE_S)
