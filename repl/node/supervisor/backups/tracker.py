"""What this node knows about one volume's backups."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

from repl.api.commands import BackupChecked, BackupFound, BackupProgress
from repl.api.schema import BackupRunStatus, BackupStatus, ProblemStatus, conform
from repl.config.backups import BackupSettings
from repl.messages.expiry import ExpiryStatus
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.supervisor.backups import reports
from repl.node.supervisor.backups.reports import SILENCE, BackupReport, Observations, ProofReport
from repl.node.supervisor.remote.peer_calls import shortened

#: A running backup tells its progress every second. After this long without, it counts as killed.
SILENT_S: Final = 10.0
#: How many of their predecessors observations name. One turn replaces them about ten times.
REPLACES_MAX: Final = 16
EXAMPLES_MAX: Final = 3


class Tracker:
    """What this node knows of one volume's backups. `schedule` returns the present schedule."""

    def __init__(
        self, volume: str, node: str, schedule: Callable[[], BackupSettings | None]
    ) -> None:
        self._volume = volume
        self._node = node
        self._schedule = schedule
        #: The peer's last report on the current connection.
        self.theirs = SILENCE
        #: The backups that run on this node, and when each was last heard of.
        self._runs: dict[str, tuple[BackupRunStatus, float]] = {}
        self._keep(conform(Observations, {}))

    def observations(self) -> Observations:
        """Return the observations with their present ages. Drop those about another store."""
        schedule = self._schedule()
        store = schedule.store if schedule else self.theirs["store"]
        if self._observations["store"] != store:
            self._keep(conform(Observations, {"store": store}))
        return reports.aged(self._observations, volume_now_s() - self._kept_s)

    def _keep(self, observations: Observations) -> None:
        self._observations, self._kept_s = observations, volume_now_s()

    def _publish(self, observations: Observations) -> None:
        token, replaces = secrets.token_hex(8), [observations["token"], *observations["replaces"]]
        self._keep(
            observations | {"token": token, "replaces": replaces[:REPLACES_MAX], "found_ago_s": 0.0}
        )

    def recall(self, observations: Observations) -> None:
        """Take what was known before a restart, unless something has been learned since."""
        if reports.is_news(observations, self.observations()):
            self._keep(observations)

    def want_turn(self) -> None:
        self._publish(self.observations() | {"wanted": secrets.token_hex(4)})

    def on_checked(self, told: BackupChecked) -> None:
        damaged = told.damaged.split(",") if told.damaged else []
        fields = {"damaged": len(damaged), "examples": ", ".join(damaged[:EXAMPLES_MAX])}
        proof = conform(ProofReport, shortened(vars(told) | fields))
        self._publish(self.observations() | {"proof": proof})

    def on_expiring(self, groups: list[ExpiryStatus]) -> None:
        self._publish(self.observations() | {"expiring": reports.fitted(groups)})

    def on_found(self, found: BackupFound, place: str = "") -> None:
        """Take note of the store's newest backup. One that is known already keeps its age."""
        observations = self.observations()
        if found.store_id != observations["store_id"]:
            observations |= {"proof": None, "expiring": None}
        observations |= {"store_id": found.store_id[:32], "place": place}
        if found.id and found.id != observations["id"]:
            observations |= {"age_s": found.age_s, "made_at_s": found.made_at_s}
        self._publish(observations | {"id": found.id, "line": found.line[:16]})

    def set_failure(self, failure: ProblemStatus | None) -> None:
        self._publish(self.observations() | {"failure": failure})

    def on_progress(self, told: BackupProgress) -> None:
        run: BackupRunStatus = {
            "node": self._node,
            "done_bytes": max(told.done_bytes, 0),
            "total_bytes": max(told.total_bytes, told.done_bytes, 0),
        }
        self._runs[told.run] = run, volume_now_s()
        if told.has_ended:
            self.forget(told.run)

    def forget(self, run: str) -> None:
        self._runs.pop(run, None)

    def runs(self) -> dict[str, BackupRunStatus]:
        """Return the backups that run on this node, oldest first."""
        since_s = volume_now_s() - SILENT_S
        self._runs = {name: each for name, each in self._runs.items() if each[1] > since_s}
        return {name: run for name, (run, _) in self._runs.items()}

    def report(self, is_busy: bool = False, keep_token: str = "") -> BackupReport:
        schedule, observations = self._schedule(), self.observations()
        return {
            "store": schedule.store if schedule else "",
            "every_s": schedule.every_s if schedule else 0,
            "is_busy": is_busy,
            "running": next(iter(self.runs().values()), None),
            "findings": observations if observations["token"] else None,
            "knows_lines": True,
            "keep_token": keep_token if schedule else "",
            "knows_periods": True,
        }

    def on_report(self, fields: Message) -> None:
        self.theirs = conform(BackupReport, fields)
        if (found := self.theirs["findings"]) and reports.is_news(found, self.observations()):
            ours = self.observations()
            if not self.theirs["knows_lines"]:  # it has dropped these
                found |= {"proof": ours["proof"], "wanted": ours["wanted"]}
                found |= {"store_id": ours["store_id"], "place": ours["place"]}
            if found["expiring"] is None and found["store_id"] == ours["store_id"]:
                found |= {"expiring": ours["expiring"]}
            self._keep(found)

    def status(self) -> BackupStatus | None:
        return reports.status_of(self._volume, self.report(), self.theirs, self.observations())
