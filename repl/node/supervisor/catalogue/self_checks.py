"""Having a volume's primary verify its replica, before the only other copy is erased."""

from __future__ import annotations

from functools import partial
from typing import Final

from repl.api.commands import VerifyShow, VerifyStart, VerifyStop
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ReplicaReport
from repl.cluster.catalogue.requests import answers as live
from repl.messages.errors import ReplError
from repl.node.supervisor.catalogue.inquiry import ANSWER_TIMEOUT_S, Inquiry

BY: Final = "the wastebasket"


class SelfChecks:
    """The verifies that this node waits for. After a restart it asks for new ones."""

    def __init__(self, inquiry: Inquiry) -> None:
        self._inquiry = inquiry
        #: By volume and primary: the id of its last verify when this node first asked.
        self._earlier: dict[tuple[int, str], str] = {}

    async def why_unverified(self, volume: VolumeEntry) -> str:
        """Start a verify if need be. Return "" once one has read all; its findings are listed."""
        answers = await self._inquiry.answers(volume)
        primary = live.source_of(answers)
        if (report := live.reports_in(answers).get(primary)) is None:
            return "it does not answer"
        try:
            return "" if await self._has_ended_on(primary, report, volume) else "has not finished"
        except ReplError as error:
            return f"cannot do that now: {error.why or error.what}"

    async def _has_ended_on(self, primary: str, report: ReplicaReport, volume: VolumeEntry) -> bool:
        ask = partial(self._inquiry.run, primary, volume=volume.name, timeout_s=ANSWER_TIMEOUT_S)
        shown = await ask(VerifyShow())
        run = (shown["verify"] or {}).get("run")
        earlier = self._earlier.setdefault((volume.id, primary), run["id"] if run else "")
        if run is not None and run["state"] == "running":
            if report.is_in_sync or run["alone_on"] == primary:
                return False
            await ask(VerifyStop(by=BY))  # it waits for the very replica that waits for it
        elif run is not None and run["id"] != earlier and run["state"] == "finished":
            is_whole = run["start_bytes"] == 0 and run["end_bytes"] >= report.size_bytes
            if is_whole and run["kind"] == "verify" and run["alone_on"] in (None, primary):
                return True
        try:
            await ask(VerifyStart(alone=True, by=BY))
        except ReplError as error:
            if error.code != "NO_DIGESTS":
                raise
            # Release 0.5 refuses this argument, so it is sent only if it is needed.
            await ask(VerifyStart(alone=True, without_digests=True, by=BY))
        return False
