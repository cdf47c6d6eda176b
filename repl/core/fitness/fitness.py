"""The fitness of one volume's nodes, as the rest of the core and the data path see it."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from repl.core.failover.controller import Failover
from repl.core.failover.readiness import Readiness
from repl.core.fitness import advice, dismissal
from repl.core.fitness.corruption import Corruption
from repl.core.fitness.examination import Examination
from repl.core.fitness.giving_way import GivingWay
from repl.core.fitness.slow_peers import SlowPeers
from repl.core.fitness.state import FitnessState
from repl.core.membership.permits import Permits
from repl.core.membership.roles import Roles
from repl.core.model.fitness import Ailment
from repl.core.state.feature import Feature
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.state import VerifyState
from repl.core.wire import Fields
from repl.messages.wording.reasons import Reason


class Fitness(Feature):
    """The parts of `repl.core.fitness`, wired together."""

    def __init__(
        self,
        volume: VolumeState,
        roles: Roles,
        permits: Permits,
        verify: VerifyState,
        failover: Failover | None,
        readiness: Readiness | None,
    ) -> None:
        self._volume = volume
        self._failover = failover
        self.state = FitnessState(volume)
        self.examination = Examination(volume, self.state)
        self.giving_way = GivingWay(volume, self.state, roles, readiness)
        self._slow_peers = SlowPeers(volume, self.state, verify, permits, failover)
        self.corruption = Corruption(volume, self.state, verify.reads, self.giving_way, readiness)

    def situation(self) -> list[Reason]:
        """Return the worst ailment of either node with its remedy; nothing if both are fit."""
        for peer in self._volume.peers.values():
            if error := self.state.why_unstored(peer):
                return [peer.reason("list-unstored", error=error)]
        return advice.situation(self._volume, self.state, self.giving_way)

    # For the data path.

    def watch_disk(self, running: Mapping[Hashable, str], ended: int) -> None:
        """Report, before each tick, the reads and writes on the disk, each with its description.

        `ended` counts all that have ended, syncs included.
        """
        self.examination.on_sample(running, ended)

    def watch_space(self, *, is_thin: bool, has_free_space: bool) -> None:
        """Report, before each tick, the state of the backing's filesystem. See `FitnessState`."""
        self.examination.on_space(is_thin=is_thin, has_free_space=has_free_space)

    def probe_done(self, error: str) -> None:
        """Report the end of `Outbox.probe`, with "" if it has succeeded."""
        self.examination.on_probe_done(error)

    def set_ailments(self, ailments: Sequence[Ailment]) -> None:
        """Report what the supervisor has found. After the first call, one is due every second."""
        self.examination.on_supervisor(ailments)

    def set_notice_error(self, name: str, error: str) -> None:
        """Report why a peer's standing notice cannot be stored, or "" once it is stored."""
        self.state.unstored_notices[name] = error
        peer = self._volume.peers.get(name)
        if peer is not None and peer.connected and self.state.why_unstored(peer):
            dismissal.dismiss(self.state, peer)

    # `Feature`, where these methods are described.

    def watch(self) -> None:
        self.corruption.tick()
        self.examination.tick()
        self.giving_way.tick()
        self._slow_peers.tick()

    @property
    def prevents_rest(self) -> bool:
        return self._volume.lease.is_resting and self.examination.is_probing

    def on_disk_full(self) -> None:
        if not self._volume.is_primary:
            for peer in self._volume.peers.values():
                if peer.connected:
                    dismissal.dismiss(self.state, peer)

    def refuse_connection(self, name: str) -> bool:
        volume = self._volume
        peer = next((each for each in volume.others() if each.name == name), None)
        cannot_store = volume.failed or (volume.full and not volume.is_primary)
        if peer is None:
            return False
        if not (cannot_store or self.state.is_shunned(peer) or self.state.why_unstored(peer)):
            return False
        dismissal.dismiss(self.state, peer)
        return True

    def withholds_hello(self, peer: Peer) -> bool:
        return dismissal.is_aloof(self.state, peer)

    def on_unwanted_hello(self, peer: Peer, is_trusted: bool) -> None:
        self.giving_way.on_hello(peer, is_trusted)

    def on_status(self, peer: Peer, fields: Fields) -> None:
        self.examination.on_status(peer, fields)
        if not peer.is_extra:
            self.giving_way.on_status(fields)

    def after_goodbye(self, peer: Peer, fields: Fields) -> None:
        self.giving_way.after_goodbye(peer, fields)

    def status_fields(self) -> dict[str, Any]:
        state, withdrawal = self.state, self.state.withdrawal
        status = {
            "fit": not state.report.ailments,
            "ailments": [
                {"node": node, **ailment.to_json()}
                for node, report in state.reports()
                for ailment in report.ailments
            ],
            "gives_way": self.giving_way.is_due,
            "can_hand_over": self.giving_way.heir_on_order() is not None,
            "corrupting_nodes": self.corruption.nodes(),
            "leaves_disk": self.corruption.is_switch_due,
            "withdrawn": withdrawal is not None,
            "successor": (withdrawal.successor or None) if withdrawal else None,
            "in_doubt": self._failover is not None and self._failover.is_in_doubt,
            "disk_wait_s": round(state.disk.wait_s, 1),
        }
        return {"fitness": status}
