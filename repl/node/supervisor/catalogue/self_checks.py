"""Having a volume's primary verify its replica, before the only other copy is erased."""

from __future__ import annotations

from repl.api.commands import VerifyShow, VerifyStart
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.requests import answers as live
from repl.messages.errors import ReplError
from repl.node.supervisor.catalogue.inquiry import ANSWER_TIMEOUT_S, Inquiry


class SelfChecks:
    """The verifies that this node waits for. After a restart it asks for new ones."""

    def __init__(self, inquiry: Inquiry) -> None:
        self._inquiry = inquiry
        #: By volume and primary: the id of its last verify when this node first asked.
        self._earlier: dict[tuple[int, str], str] = {}

    async def has_ended(self, volume: VolumeEntry) -> bool:
        """Start a verify if need be. Return whether one has read all; its findings are listed."""
        primary = live.source_of(await self._inquiry.answers(volume))
        try:
            return bool(primary) and await self._has_ended_on(primary, volume)
        except ReplError as error:
            return error.code == "NO_DIGESTS"  # no verify can tell more

    async def _has_ended_on(self, primary: str, volume: VolumeEntry) -> bool:
        shown = await self._inquiry.run(primary, VerifyShow(), volume.name, ANSWER_TIMEOUT_S)
        run = (shown["verify"] or {}).get("run")
        earlier = self._earlier.setdefault((volume.id, primary), run["id"] if run else "")
        if run is not None and run["state"] == "running":
            return False
        if run is not None and run["id"] != earlier and run["state"] == "finished":
            is_whole = run["start_bytes"] == 0 and run["end_bytes"] >= volume.size_bytes
            if is_whole and run["kind"] == "verify" and run["alone_on"] in (None, primary):
                return True
        start = VerifyStart(alone=True, by="the wastebasket")
        await self._inquiry.run(primary, start, volume.name, ANSWER_TIMEOUT_S)
        return False
