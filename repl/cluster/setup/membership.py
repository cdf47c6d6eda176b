"""Reading and changing etcd's list of members, through its JSON gateway."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import ssl
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.etcd import moved_votes
from repl.cluster.etcd.catalogue import EtcdCatalogue
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient, number_in
from repl.cluster.etcd.voter_state import read_cluster_version
from repl.cluster.setup.description import Cluster, Machine
from repl.config.failover import FailoverSettings
from repl.messages.errors import Refused
from repl.messages.sanitize import one_line
from repl.messages.steps import Step
from repl.system.tls.files import TlsFiles

ANSWER_TIMEOUT_S = 2.0
#: etcd refuses a change until the other voters have been connected for 5 s.
CHANGE_DEADLINE_S = 15.0
RETRY_PAUSE_S = 0.5


@dataclass(frozen=True, slots=True)
class EtcdMember:
    """A member of etcd. A machine that the description lacks has only a name and an address."""

    id: str
    machine: Machine
    has_started: bool
    is_learner: bool


@dataclass(frozen=True, slots=True)
class Listing:
    """etcd's members, as one voter knows them."""

    members: tuple[EtcdMember, ...]
    #: Whether that voter has a majority. Otherwise the list may be outdated.
    is_current: bool
    raft_index: int
    #: etcd's cluster token if `cluster vote` has ever run, and otherwise empty.
    token: str

    @property
    def voters(self) -> tuple[Machine, ...]:
        return tuple(each.machine for each in self.members if not each.is_learner)

    def member_at(self, machine: Machine) -> EtcdMember | None:
        return next((m for m in self.members if m.machine.address == machine.address), None)


@contextlib.asynccontextmanager
async def connected(voters: Sequence[Machine], tls: TlsFiles) -> AsyncIterator[EtcdClient]:
    """Yield a client for these voters. Raises OSError."""
    context = ssl.create_default_context(cafile=tls.authority)
    context.load_cert_chain(tls.certificate, tls.key)
    client = EtcdClient([each.client_url for each in voters], context)
    client.tls_files = tls
    try:
        yield client
    finally:
        await client.close()


async def ask(client: EtcdClient, url: str, verb: str, **body: Any) -> dict[str, Any]:
    """Make one of etcd's membership calls at a voter. Raises EtcdError."""
    return await client.post(url, f"/v3/cluster/member/{verb}", body, ANSWER_TIMEOUT_S)


async def require_majority_at(client: EtcdClient, voter: Machine) -> None:
    """Raise EtcdError unless the voter has a majority, and has applied every committed change."""
    await client.read_at(voter.client_url, moved_votes.MARK_KEY)


async def _members(client: EtcdClient, cluster: Cluster, url: str) -> list[EtcdMember]:
    """Return the members as one voter knows them. That needs no majority. Raises EtcdError."""
    listed, members = (await ask(client, url, "list")).get("members"), []
    for each in listed if isinstance(listed, list) else [None]:
        match each:
            case {"ID": str(number), "peerURLs": [str(peer_url)], **rest}:
                machine = _machine_at(cluster, peer_url, str(rest.get("name", "")))
                has_started, is_learner = bool(rest.get("clientURLs")), bool(rest.get("isLearner"))
                members.append(EtcdMember(number, machine, has_started, is_learner))
            case _:
                raise EtcdError(f"{url}: its list of members cannot be read")
    return members


def _machine_at(cluster: Cluster, peer_url: str, name: str) -> Machine:
    for each in cluster.machines:
        if each.peer_url == peer_url:
            return each
    with contextlib.suppress(ValueError):
        address = urlsplit(peer_url).hostname or ""
        # A member has no name until it has started.
        machine = Machine(name or f"new-{address.replace(':', '-')}", address, "0" * 16)
        if machine.peer_url == peer_url:
            return machine
    raise _foreign_voters([one_line(peer_url[:200])])


async def _members_or_none(
    client: EtcdClient, cluster: Cluster, voter: Machine
) -> list[EtcdMember]:
    try:
        return await _members(client, cluster, voter.client_url)
    except EtcdError:
        return []


async def _listing_at(client: EtcdClient, cluster: Cluster, url: str) -> Listing | None:
    with contextlib.suppress(EtcdError):
        status = await client.post(url, "/v3/maintenance/status", {}, ANSWER_TIMEOUT_S)
        if status.get("isLearner"):
            return None
        read_mark = partial(client.read_at, url, moved_votes.MARK_KEY)
        try:
            is_current, token = True, await read_mark()
        except EtcdError:
            is_current, token = False, await read_mark(is_local=True)
        members = tuple(await _members(client, cluster, url))
        return Listing(members, is_current, number_in(status, "raftIndex") or 0, token or "")
    return None


async def read_listing(client: EtcdClient, cluster: Cluster, urls: Iterable[str]) -> Listing | None:
    """Return the first current listing from these client URLs, or else the newest one."""
    asked = [asyncio.create_task(_listing_at(client, cluster, url)) for url in set(urls)]
    found = []
    try:
        for answer in asyncio.as_completed(asked):
            if (listing := await answer) is not None and listing.is_current:
                return listing
            found += [listing] if listing else []
    finally:
        for task in asked:
            task.cancel()
        await asyncio.gather(*asked, return_exceptions=True)
    return max(found, key=lambda each: each.raft_index, default=None)


async def moved_listing(cluster: Cluster, tls: TlsFiles) -> Listing | None:
    """Ask all machines. Return etcd's members if a vote has ever moved, and any voter answers."""
    async with connected((), tls) as client:
        listing = await read_listing(client, cluster, (m.client_url for m in cluster.machines))
    return listing if listing is not None and listing.token else None


async def has_voted(cluster: Cluster, machine: Machine, tls: TlsFiles) -> bool:
    """Return whether another voter remembers that the voter of `machine` has run."""
    others = [each for each in cluster.voters if each != machine]
    async with connected(others, tls) as client:
        lists = await asyncio.gather(*(_members_or_none(client, cluster, each) for each in others))
    started = [member for members in lists for member in members if member.has_started]
    if not machine.is_founder:
        return any(member.machine == machine for member in started)
    # During a rebuild, the old voters still list the same URLs. etcd derives a founder's id from
    # its URL and the token, so the id tells the two clusters apart.
    digest = hashlib.sha1((machine.peer_url + cluster.token).encode(), usedforsecurity=False)
    return any(member.id == str(int.from_bytes(digest.digest()[:8])) for member in started)


async def cluster_version(voters: Sequence[Machine], tls: TlsFiles) -> tuple[int, int]:
    """Return the version on which these voters have agreed; (0, 0) if none answers."""
    async with connected(voters, tls) as client:
        asked = (read_cluster_version(client, each.client_url) for each in voters)
        return max(filter(None, await asyncio.gather(*asked)), default=(0, 0))


async def names_in_catalogue(voters: Sequence[Machine], tls: TlsFiles) -> set[str]:
    """Return the names of the catalogue's volumes, also of deleted ones. Raises Refused."""
    async with connected(voters, tls) as client:
        etcd, deadline_s = EtcdCatalogue(client, FailoverSettings().prefix), time.monotonic() + 5
        while True:
            try:
                await etcd.poll()
            except EtcdError as error:
                if time.monotonic() > deadline_s:
                    raise needs_voters("Cannot read the cluster's catalogue.", error) from error
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                return {e.name for e in etcd.entries.values() if isinstance(e, VolumeEntry)}


async def volumes_in_files(voters: Sequence[Machine], tls: TlsFiles, node: str) -> list[str] | None:
    """Return the volumes that a node's files define, by its last report; None if not known."""
    async with connected(voters, tls) as client:
        etcd = EtcdCatalogue(client, FailoverSettings().prefix)
        try:
            await etcd.poll()
            await etcd.read_reports()
        except EtcdError:
            return None
    if (report := etcd.reports.get(node)) is None:
        return None
    return sorted(name for name, each in report.replicas.items() if not each.replica_id)


def needs_voters(what: str, error: EtcdError) -> Refused:
    """Return the refusal of a change that etcd cannot make without another voter."""
    return Refused(
        what,
        f"that needs all other voters: {error}",
        "start them, and let this machine reach them. If a second voter is lost too:  "
        "replctl cluster rebuild",
        code="ARBITER_UNREACHABLE",
    )


async def require_no_majority(cluster: Cluster, voters: Sequence[Machine], tls: TlsFiles) -> None:
    """Raise Refused while enough voters answer to form a majority."""
    async with connected(voters, tls) as client:
        lists = await asyncio.gather(*(_members_or_none(client, cluster, each) for each in voters))
    alive = [each.name for each, members in zip(voters, lists, strict=True) if members]
    if 2 * len(alive) > len(voters):
        raise Refused(
            f"The voters of {' and '.join(alive)} still run.",
            "with more voters, the old ones and the new ones could both have a majority; nothing "
            "was changed",
            Step("first", "systemctl disable --now repl-voter", where="each of them"),
            code="CLUSTER_MACHINE_ALIVE",
        )


async def replace_member(
    cluster: Cluster, others: Sequence[Machine], lost: Machine, new: Machine, tls: TlsFiles
) -> None:
    """Remove the voter of `lost`, and add that of `new`. It can be repeated. Raises Refused."""
    async with connected(others, tls) as client:
        if await _members_or_none(client, cluster, lost):
            raise Refused(
                f"{lost.name} is not lost.",
                f"its voter answers at {lost.client_url}",
                Step(
                    "to replace it all the same, first",
                    "systemctl disable --now repl-voter",
                    node=lost.name,
                ),
                code="CLUSTER_MACHINE_ALIVE",
            )
        deadline_s = time.monotonic() + CHANGE_DEADLINE_S
        while True:
            try:
                return await _replace_once(client, cluster, others, new)
            except EtcdError as error:
                if time.monotonic() > deadline_s:
                    what = f"Cannot replace the voter of {lost.name}."
                    raise needs_voters(what, error) from error
            await asyncio.sleep(RETRY_PAUSE_S)


async def _replace_once(
    client: EtcdClient, cluster: Cluster, others: Sequence[Machine], new: Machine
) -> None:
    for each in others:
        await require_majority_at(client, each)
    url, kept = others[0].client_url, {each.address for each in others}
    members = await _members(client, cluster, url)
    rest = [each for each in members if each.machine.address not in kept]
    if sum(not each.is_learner for each in rest) > 1 or len(members) - len(rest) != len(kept):
        raise _foreign_voters(each.machine.peer_url for each in members)
    for member in rest:
        await ask(client, url, "remove", ID=member.id)
    await ask(client, url, "add", peerURLs=[new.peer_url])


def _foreign_voters(peer_urls: Iterable[str]) -> Refused:
    return Refused(
        "The voters are not those of this cluster directory.",
        f"etcd lists {', '.join(sorted(peer_urls))}",
        "use the newest copy of the directory, or:  replctl cluster rebuild",
        code="CLUSTER_CONFLICT",
    )
