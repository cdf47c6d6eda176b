"""Giving a dead or leaving voter's vote to this machine.

The new voter begins as a learner, which etcd promotes only once it has the whole log. A leaving
voter that still works is removed after that, so the cluster survives a failure at any time. A dead
one is removed first, because etcd adds no member while one is down.

Each step follows from etcd's list of members, and no other progress is stored. So the command can
be repeated after an interruption at any point.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from repl.cluster.catalogue.model.entries import Catalogue
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.etcd import moved_votes
from repl.cluster.etcd.catalogue import EtcdCatalogue
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient
from repl.cluster.etcd.voter_state import read_cluster_version
from repl.cluster.setup import description, files, host, membership, separation, voter
from repl.cluster.setup.bundle import Bundle
from repl.cluster.setup.description import VOTER_CLIENT_PORT, VOTER_PEER_PORT, Cluster, Machine
from repl.cluster.setup.join import check_etcd_version
from repl.cluster.setup.membership import EtcdMember
from repl.cluster.setup.plan import JoinPlan, lost_voter, prefix_of
from repl.config.failover import FailoverSettings
from repl.config.settings import load_config
from repl.messages.errors import Refused, ReplError, TimedOut, UsageError
from repl.messages.steps import Advice, Step
from repl.system.tls.files import TlsFiles

#: How long one step may keep failing. The longest is the new voter's copy of the database.
STEP_DEADLINE_S = 60.0


@dataclass(frozen=True, slots=True)
class Moved:
    """The result of a move. Its fields are the command's JSON."""

    machine: str
    changed: bool
    voters: list[str]
    warnings: list[str]


def take_vote(root: Path, leaving: str, tell: Callable[[str], object]) -> Moved:
    """Move the vote of the machine with the name or address `leaving`. Raises ReplError.

    `root` is the absolute root of this machine's installation. `tell` gets each step's sentence.
    """
    with files.reported(root):
        cluster, machine = _installed(root)
        with files.locked_machine(root):
            plan = JoinPlan(Bundle(cluster, machine, {}), root, prefix_of(cluster, root), cluster)
            if plan.image is not None:
                why = "--root is only for a cluster on loopback"
                raise UsageError("A vote cannot move to an image.", why, "leave out --root")
            return asyncio.run(_take(plan, leaving, tell))


def _installed(root: Path) -> tuple[Cluster, Machine]:
    path = root / files.DESCRIPTION
    try:
        cluster, name = description.decode(path.read_bytes())
        if not cluster.has_voters:
            raise ValueError("its cluster has no voters")
        return cluster, cluster.machine(name)
    except (FileNotFoundError, ValueError) as failure:
        raise Refused(
            "This machine cannot take a vote.",
            f"{path}: {getattr(failure, 'strerror', None) or failure}",
            "run the command on a node that has joined a cluster with a witness",
            code="CLUSTER_CONFLICT",
        ) from failure


async def _take(plan: JoinPlan, leaving: str, tell: Callable[[str], object]) -> Moved:
    cluster, machine = plan.bundle.cluster, plan.bundle.machine
    tls = TlsFiles(*files.tls_names(str(plan.root / files.VOTER_TLS), machine.name))
    settings, known = FailoverSettings(), [each.client_url for each in cluster.machines]
    if machine.is_node:
        config = load_config(plan.root / files.CONFIGURATION)
        separation.check_voter(config, plan.root)
        settings = config.failover
        known += moved_votes.load(config.node.state_dir, settings)
    async with membership.connected((), tls) as client:
        return await _Move(plan, client, known, settings.prefix, leaving, tell).run()


class _Move:
    """One run of `take_vote`. `known` has the client URLs at which a voter may answer."""

    def __init__(
        self,
        plan: JoinPlan,
        client: EtcdClient,
        known: list[str],
        prefix: str,
        leaving: str,
        tell: Callable[[str], object],
    ) -> None:
        self._plan, self._client, self._known, self._prefix = plan, client, known, prefix
        self._cluster, self._machine = plan.bundle.cluster, plan.bundle.machine
        self._leaving, self._tell = leaving, tell
        self._is_managed = plan.root == Path("/") and host.has_systemd()
        self._is_checked = self._is_started = self._is_changed = False
        self._warnings: list[str] = []

    async def run(self) -> Moved:
        began_s = time.monotonic()
        while True:
            try:
                members = await self._read_members()
                if not await self._step(members):
                    names = sorted(each.machine.name for each in members if not each.is_learner)
                    return Moved(self._machine.name, self._is_changed, names, self._warnings)
                self._is_changed, began_s = True, time.monotonic()
            except EtcdError as error:
                limit_s = STEP_DEADLINE_S if self._is_checked else membership.CHANGE_DEADLINE_S
                if time.monotonic() - began_s > limit_s:
                    raise self._failure(error) from error
                await asyncio.sleep(membership.RETRY_PAUSE_S)

    def _failure(self, error: EtcdError) -> ReplError:
        what = f"The vote of {self._leaving} has not moved."
        if not self._is_started:
            return membership.needs_voters(what, error)
        return TimedOut(
            what,
            f"the voter of {self._machine.name} has not caught up with the others: {error}",
            Advice(
                Step(
                    f"let the voters reach port {VOTER_PEER_PORT} of each other, and read",
                    "journalctl --unit repl-voter",
                ),
                "then repeat the command, here or on another node",
            ),
            code="CLUSTER_VOTE_UNFINISHED",
        )

    async def _read_members(self) -> list[EtcdMember]:
        listing = await membership.read_listing(self._client, self._cluster, self._known)
        if listing is None or not listing.is_current:
            raise EtcdError("no voter with a majority answers")
        self._known += [each.machine.client_url for each in listing.members]
        return list(listing.members)

    async def _step(self, members: list[EtcdMember]) -> bool:
        """Take the next step, or return False if none is left. Raises EtcdError or ReplError."""
        own = next((m for m in members if m.machine.address == self._machine.address), None)
        voting = [each for each in members if not each.is_learner]
        old = next((each for each in voting if self._is_leaving(each.machine)), None)
        staying = [each.machine for each in voting if each not in (own, old)]
        if own is not None and not own.is_learner and old is None:
            await membership.require_majority_at(self._client, own.machine)
            return False
        self._check_seat(voting, own, old)
        for each in staying:
            await membership.require_majority_at(self._client, each)
        self._client.use_endpoints([each.client_url for each in staying])
        is_old_alive = old is not None and await self._votes(old.machine)
        if not self._is_checked:
            await self._check_machine(staying, own, is_old_alive=is_old_alive)
            await self._client.put({moved_votes.MARK_KEY: self._cluster.token})
            self._is_checked = True
        # A move has one learner. Another machine's is left from a move that was given up.
        other = next((each for each in members if each.is_learner and each != own), None)
        if other is not None:
            await self._change(staying, "remove", ID=other.id)
        elif old is not None and not is_old_alive:
            await self._remove(staying, old)
        elif own is None:
            self._erase_voter()
            await self._change(staying, "add", peerURLs=[self._machine.peer_url], isLearner=True)
            self._tell(f"{self._machine.name} has joined etcd, without a vote so far.")
        elif own.is_learner and own.has_started and not self._has_data:
            await self._change(staying, "remove", ID=own.id)
        elif not self._is_started:
            self._start_voter(members)
        elif own.is_learner:
            if not own.has_started:
                raise EtcdError("it has not announced itself")
            await self._change(staying, "promote", ID=own.id)
            self._tell(f"The voter of {self._machine.name} has caught up, and votes.")
        else:
            assert old is not None
            await membership.require_majority_at(self._client, own.machine)
            await self._remove(staying, old)
        return True

    def _is_leaving(self, machine: Machine) -> bool:
        return self._leaving in (machine.name, machine.address)

    @property
    def _has_data(self) -> bool:
        return (self._plan.root / files.VOTER_LOG).exists()

    def _check_seat(
        self, voting: list[EtcdMember], own: EtcdMember | None, old: EtcdMember | None
    ) -> None:
        """Raise Refused unless the move leaves as many voters as the cluster had."""
        name, staying = self._machine.name, [each for each in voting if each not in (own, old)]
        if len(staying) == len(self._cluster.voters) - 1 and (old is None or old != own):
            return
        names = ", ".join(sorted(each.machine.name for each in voting))
        advice = "run the command on a node without a vote, and name one of those with --from"
        if len(voting) > len(self._cluster.voters):
            advice = "an earlier move is unfinished; repeat its command on its machine"
        has_vote = own is not None and not own.is_learner
        raise Refused(
            f"{name} has a vote already." if has_vote else f"{name} cannot take that vote.",
            f"the voters are {names}",
            advice,
            code="CLUSTER_CONFLICT",
        )

    async def _votes(self, machine: Machine) -> bool:
        # The second try outlasts an election.
        for _ in range(2):
            with contextlib.suppress(EtcdError):
                await membership.require_majority_at(self._client, machine)
                return True
        return False

    async def _check_machine(
        self, staying: list[Machine], own: EtcdMember | None, *, is_old_alive: bool
    ) -> None:
        """Raise Refused if the voter could not run here, or if nodes would lose their failover."""
        if own is not None and not own.is_learner and not self._has_data:
            raise lost_voter(self._machine.name, f"{self._plan.root / files.VOTER_LOG} is gone")
        agreed = await read_cluster_version(self._client, staying[0].client_url)
        check_etcd_version(max(agreed or (0, 0), voter.ETCD_VERSION_MIN), "the other voters need")
        is_installed = (self._plan.root / files.VOTER_SCRIPT).exists()
        if own is None and is_installed and self._is_managed:
            host.run_all([["systemctl", "stop", files.VOTER_UNIT]])
        if own is None:
            host.check_address(self._machine, [VOTER_CLIENT_PORT, VOTER_PEER_PORT])
        if not (older := await self._older_nodes()):
            return
        why = f"release 0.3 keeps asking the former voters, and runs on {', '.join(older)}"
        if is_old_alive and own is None:
            what, advice = "The vote cannot move yet.", "upgrade those nodes first"
            raise Refused(what, f"{why}; nothing was changed", advice, code="PEER_TOO_OLD")
        self._warnings.append(f"{why}. Upgrade those nodes, or they have no failover.")

    async def _older_nodes(self) -> list[str]:
        etcd = EtcdCatalogue(self._client, self._prefix)
        await etcd.poll()
        await etcd.read_reports()
        view = ClusterView(Catalogue(), etcd.reports, etcd.silent_s(()))
        return [n for n in sorted(etcd.reports) if view.is_up(n) and not view.are_upgraded([n])]

    async def _change(self, staying: list[Machine], verb: str, **body: object) -> None:
        await membership.ask(self._client, staying[0].client_url, verb, **body)

    async def _remove(self, staying: list[Machine], old: EtcdMember) -> None:
        await self._change(staying, "remove", ID=old.id)
        self._tell(f"The voter of {old.machine.name} is removed from etcd.")

    def _erase_voter(self) -> None:
        """Remove what an earlier voter has left. etcd does not list it, so it has no vote."""
        if self._is_managed and (self._plan.root / files.VOTER_SCRIPT).exists():
            host.run_all([["systemctl", "stop", files.VOTER_UNIT]])
        files.erase_voter_data(self._plan.root)
        self._is_started = False

    def _start_voter(self, members: list[EtcdMember]) -> None:
        plan, root = self._plan, self._plan.root
        plan.want_voter()
        files.write_all(root, plan.writes)
        if not self._has_data:
            founders = voter.member_list(each.machine for each in members)
            files.write(root / files.VOTER_PERMIT, founders.encode())
        if self._is_managed:
            verbs = (["daemon-reload"], ["enable", files.VOTER_UNIT], ["start", files.VOTER_UNIT])
            host.run_all([["systemctl", *each] for each in verbs])
        elif not host.is_listening(self._machine.address, VOTER_PEER_PORT):
            script = shlex.quote(str(root / files.VOTER_SCRIPT))
            raise Refused(
                f"The voter of {self._machine.name} is installed, and does not run.",
                "systemd does not manage it",
                f"start it, then repeat the command:  sh {script} &",
                code="CLUSTER_VOTE_UNFINISHED",
            )
        self._is_started = True
