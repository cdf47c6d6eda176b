"""The reasons why a failover would not work now, and their exchange with the peer.

A failover depends on both nodes: the secondary must be able to take over, and the primary must be
able to continue alone. So each node sends its own reasons in STATUS frames, and shows both lists.
The reports also decide which node fills a vacancy, and whether an unfit primary gives way.
"""

from __future__ import annotations

from typing import Any, Final

from repl.core.failover.controller import Failover
from repl.core.membership import promotion
from repl.core.model.failover import Blocker
from repl.core.model.states import AGREED, Phase
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields
from repl.messages.wording.reasons import Reason

BLOCKERS_MAX: Final = 16


class Readiness:
    """The failover blockers of both nodes."""

    def __init__(self, volume: VolumeState, failover: Failover) -> None:
        self._volume = volume
        self._failover = failover
        #: By peer: the number of a connection, and what was last sent or received on it.
        self._sent: dict[str, tuple[int, dict[str, Any]]] = {}
        self._received: dict[str, tuple[int, list[Blocker]]] = {}
        #: The peers that know of an operator's pause.
        self._paused_on: set[str] = set()

    def tick(self) -> None:
        """Tell the peers if this node's report has changed."""
        failover = self._failover
        report = {
            "stands_back": failover.stands_back,
            "keeps_forcing_rule": bool(failover.forced_wait_s),
            "failover_paused": failover.arbiter.is_paused,
            "blockers": [blocker.to_frame() for blocker in self._own()],
        }
        for peer in self._volume.peers.values():
            news = (peer.connection_number, report)
            if (
                peer.phase in AGREED
                and peer.terms.shares_arbiter
                and self._sent.get(peer.name) != news
            ):
                self._sent[peer.name] = news
                peer.send_status(report)

    def on_status(self, peer: Peer, fields: Fields) -> None:
        """Take the peer's report from a STATUS frame, if it has one. Raises `PeerError`."""
        failover = self._failover
        failover.arbiter.on_status(peer, fields)
        if peer.status.role == "primary":
            # The peer may die before the next tick, and this node must then take over.
            failover.stands_back = False
        if not fields.has("blockers"):
            return
        blockers = [Blocker.from_frame(each) for each in fields.objects("blockers", BLOCKERS_MAX)]
        self._received[peer.name] = (peer.connection_number, blockers)
        failover.peers_standing_back.discard(peer.name)
        if fields.flag("stands_back"):
            failover.peers_standing_back.add(peer.name)
        self._paused_on.discard(peer.name)
        if fields.flag("failover_paused"):
            self._paused_on.add(peer.name)
        if fields.flag("failover_paused") != failover.arbiter.is_paused:
            failover.arbiter.refresh()

    def would_serve(self, peer: Peer) -> bool:
        """Return whether the engine would promote this in-sync peer if this node gave way."""
        number, blockers = self._received.get(peer.name, (0, []))
        if number != peer.connection_number or not peer.terms.shares_arbiter:
            return False
        if self._failover.arbiter.is_paused or peer.name in self._paused_on:
            return False
        if self._volume.health.report_of(peer) is None:
            return not blockers  # release 0.2.0 takes no grant from a GOODBYE, and must claim
        return not any(blocker.code in ("NOT_PROMOTABLE", "DEMOTED") for blocker in blockers)

    def status(self) -> dict[str, Any]:
        """Return the `failover` object of the volume's status."""
        volume, failover = self._volume, self._failover
        found = [(volume.node, each) for each in (*self._of_the_pair(), *self._own())]
        for peer in volume.peers.values():
            number, blockers = self._received.get(peer.name, (0, []))
            if number == peer.connection_number:
                found += [(peer.name, each) for each in blockers]
        # The ailments come first, because they cause most of the rest.
        reports = volume.health.reports()
        found[:0] = [(node, each) for node, report in reports for each in report.ailments]
        return {
            "engine": failover.policy.engine,
            "lease_s": failover.policy.lease_s,
            "prefer": failover.policy.prefer or None,
            "serve_after_outage_s": failover.policy.serve_after_outage_s or None,
            "paused": failover.arbiter.is_paused,
            "armed": failover.arbiter.is_armed,
            "stranded": failover.is_stranded,
            "score": failover.score(),
            "has_lease": not volume.lease.is_lacking,
            "blockers": [{"node": node, **blocker.to_json()} for node, blocker in found],
        }

    def _of_the_pair(self) -> list[Blocker]:
        """Return the reasons that both nodes see for themselves."""
        volume, failover = self._volume, self._failover
        found = []
        if failover.arbiter.is_paused:
            found.append(Blocker("PAUSED", *volume.reason("failover-paused").words))
        if not volume.peers:
            found.append(Blocker("NO_PEER", *volume.reason("no-peer").words))
        for peer in volume.peers.values():
            if not peer.is_established:
                found.append(Blocker("PEER_NOT_IN_SYNC", *_why_not_in_sync(peer).words))
            if peer.terms.shares_arbiter is False:
                cause = peer.reason("other-arbiter", engine=failover.policy.engine)
                found.append(Blocker("PEER_WITHOUT_ARBITER", *cause.words))
        return found

    def _own(self) -> list[Blocker]:
        """Return the reasons why this node could not continue without its peer."""
        volume, failover = self._volume, self._failover
        outage = failover.outage_blocker()
        found = [*([outage] if outage else []), *failover.arbiter.blockers()]
        if not volume.is_primary and (bar := promotion.takeover_refusal(volume)) is not None:
            cause = volume.reason("not-promotable", cause=bar.cause)
            found.append(Blocker("NOT_PROMOTABLE", *cause.words))
        if failover.stands_back and not volume.is_primary:
            found.append(Blocker("DEMOTED", *volume.reason("stands-back").words))
        return found


def _why_not_in_sync(peer: Peer) -> Reason:
    """Name the node that lacks writes. On a resync target, that is not the peer."""
    if peer.phase in (Phase.TARGET_STARTING, Phase.TARGET):
        return peer.volume.reason("lacks-writes", peer=peer.volume.node)
    if peer.phase is Phase.SPLIT_BRAIN:
        return peer.reason("diverged")
    return peer.reason("lacks-writes" if peer.phase in AGREED else "not-connected")
