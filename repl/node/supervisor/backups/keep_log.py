"""This node's own history of a schedule's `keep` and period.

The store learns of a rule only from a turn. It would miss a rule that came and went while the
store was unreachable or full, and a time in which the volume had no schedule or another store.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
import secrets
from typing import Any

from repl.config import retention
from repl.config.retention import Keep, KeepHistory, Uptime
from repl.node.clock import volume_now_s
from repl.system.boot import boot_id


class KeepLog:
    """`place` stands for the address of the schedule's store, and is "" without a schedule."""

    def __init__(self, node: str, place: str, keep: Keep, every_s: int = 0) -> None:
        # Without a boot id, a reading of the clock counts only until the daemon ends.
        self._boot = f"{node}/{boot_id() or secrets.token_hex(16)}"
        self._place = place
        self._history = KeepHistory(dict(keep), [], every_s)
        #: How often the store or the rule has changed since this daemon started.
        self.changes = 0
        #: Whether release 0.4 ran this schedule here, and no change or turn has been seen since.
        self.is_from_0_4 = False

    def uptime(self) -> Uptime:
        now_s = volume_now_s()
        return Uptime(self._boot, math.floor(now_s), math.ceil(now_s))

    def history(self) -> KeepHistory:
        """Return the present rule, and the earlier ones whose day has not ended."""
        return self.history_after(self._place, self._history.keep, self._history.every_s)

    def history_after(self, place: str, keep: Keep, every_s: int) -> KeepHistory:
        """Return the history that a change to this store and rule would give."""
        before = self._history if place == self._place else retention.KEPT_EVERYTHING
        return retention.advanced(before, keep, self.uptime(), every_s=every_s)

    def on_settings(self, place: str, keep: Keep, every_s: int = 0) -> None:
        if (place, keep, every_s) != (self._place, self._history.keep, self._history.every_s):
            self._history = self.history_after(place, keep, every_s)
            self._place = place
            self.changes += 1
            self.is_from_0_4 = False

    def token(self) -> str:
        """Return a short text that changes with the store or the rule."""
        state = self._place, self._history.keep, self._history.every_s, self.changes
        return hashlib.sha256(repr(state).encode()).hexdigest()[:8]

    def to_json(self) -> dict[str, Any]:
        history = dataclasses.asdict(self.history())
        return {"place": self._place, "history": history, "is_from_0_4": self.is_from_0_4}

    def recall(self, fields: dict[str, Any]) -> None:
        """Take what `to_json` gave before a restart. The settings may have been edited since."""
        before = retention.parse_history(fields.get("history"))
        if fields.get("place") != self._place:
            before = retention.KEPT_EVERYTHING
        present = self._history
        self._history = retention.advanced(
            before, present.keep, self.uptime(), present.earlier, present.every_s
        )
        if before.keep != present.keep or before.every_s not in (0, present.every_s):
            self.changes += 1
        self.is_from_0_4 = fields.get("is_from_0_4") is True and not self.changes
