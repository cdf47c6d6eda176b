"""Reading and changing etcd's list of members, through its JSON gateway."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import ssl
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any

from repl.catalogue.entries import VolumeEntry
from repl.cluster.description import Cluster, Machine
from repl.config.failover import FailoverSettings
from repl.etcd.catalogue import EtcdCatalogue
from repl.etcd.causes import EtcdError
from repl.etcd.client import EtcdClient
from repl.etcd.voter_state import read_cluster_version
from repl.tls.files import TlsFiles
from repl.vocabulary.errors import Refused

ANSWER_TIMEOUT_S = 2.0
#: etcd refuses a change until the other voters have been connected for 5 s.
CHANGE_DEADLINE_S = 15.0
RETRY_PAUSE_S = 0.5


@dataclass(frozen=True, slots=True)
class _Member:
    id: str
    peer_url: str
    has_started: bool


@contextlib.asynccontextmanager
async def connected(voters: Sequence[Machine], tls: TlsFiles) -> AsyncIterator[EtcdClient]:
    """Yield a client for these voters. Raises OSError."""
    context = ssl.create_default_context(cafile=tls.authority)
    context.load_cert_chain(tls.certificate, tls.key)
    client = EtcdClient([each.client_url for each in voters], context)
    try:
        yield client
    finally:
        await client.close()


async def _ask(client: EtcdClient, voter: Machine, verb: str, **body: Any) -> dict[str, Any]:
    return await client.post(voter.client_url, f"/v3/cluster/member/{verb}", body, ANSWER_TIMEOUT_S)


async def _members(client: EtcdClient, voter: Machine) -> list[_Member]:
    """Return the members as one voter knows them. That needs no majority. Raises EtcdError."""
    listed, members = (await _ask(client, voter, "list")).get("members"), []
    for each in listed if isinstance(listed, list) else [None]:
        match each:
            case {"ID": str(number), "peerURLs": [str(url)], **rest}:
                members.append(_Member(number, url, bool(rest.get("clientURLs"))))
            case _:
                raise EtcdError(f"{voter.client_url}: its list of members cannot be read")
    return members


async def _members_or_none(client: EtcdClient, voter: Machine) -> list[_Member]:
    try:
        return await _members(client, voter)
    except EtcdError:
        return []


async def has_voted(cluster: Cluster, machine: Machine, tls: TlsFiles) -> bool:
    """Return whether another voter remembers that the voter of `machine` has run."""
    others = [each for each in cluster.voters if each != machine]
    async with connected(others, tls) as client:
        lists = await asyncio.gather(*(_members_or_none(client, each) for each in others))
    started = [member for members in lists for member in members if member.has_started]
    if not machine.is_founder:
        return any(member.peer_url == machine.peer_url for member in started)
    # During a rebuild, the old voters still list the same URLs. etcd derives a founder's id from
    # its URL and the token, so the id tells the two clusters apart.
    digest = hashlib.sha1((machine.peer_url + cluster.token).encode(), usedforsecurity=False)
    return any(member.id == str(int.from_bytes(digest.digest()[:8])) for member in started)


async def cluster_version(cluster: Cluster, machine: Machine, tls: TlsFiles) -> tuple[int, int]:
    """Return the version on which the other voters have agreed; (0, 0) if none answers."""
    others = [each for each in cluster.voters if each != machine]
    async with connected(others, tls) as client:
        asked = (read_cluster_version(client, each.client_url) for each in others)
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
                    raise _needs_voters("Cannot read the cluster's catalogue.", error) from error
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                return {e.name for e in etcd.entries.values() if isinstance(e, VolumeEntry)}


def _needs_voters(what: str, error: EtcdError) -> Refused:
    return Refused(
        what,
        f"that needs all other voters: {error}",
        "start them, and let this machine reach them. If a second voter is lost too:  "
        "replctl cluster rebuild",
        code="ARBITER_UNREACHABLE",
    )


async def require_no_majority(cluster: Cluster, tls: TlsFiles) -> None:
    """Raise Refused while enough voters answer to form a majority."""
    async with connected(cluster.voters, tls) as client:
        lists = await asyncio.gather(*(_members_or_none(client, each) for each in cluster.voters))
    alive = [each.name for each, members in zip(cluster.voters, lists, strict=True) if members]
    if 2 * len(alive) > len(cluster.voters):
        raise Refused(
            f"The voters of {' and '.join(alive)} still run.",
            "with more voters, the old ones and the new ones could both have a majority; nothing "
            "was changed",
            "on each of them first:  systemctl disable --now repl-voter",
            code="CLUSTER_MACHINE_ALIVE",
        )


async def replace_member(cluster: Cluster, lost: Machine, new: Machine, tls: TlsFiles) -> None:
    """Remove the voter of `lost`, and add that of `new`. It can be repeated. Raises Refused."""
    others = [each for each in cluster.voters if each != lost]
    async with connected(others, tls) as client:
        if await _members_or_none(client, lost):
            raise Refused(
                f"{lost.name} is not lost.",
                f"its voter answers at {lost.client_url}",
                f"to replace it all the same, run this on {lost.name} first:  "
                "systemctl disable --now repl-voter",
                code="CLUSTER_MACHINE_ALIVE",
            )
        deadline_s = time.monotonic() + CHANGE_DEADLINE_S
        while True:
            try:
                return await _replace_once(client, others, new)
            except EtcdError as error:
                if time.monotonic() > deadline_s:
                    what = f"Cannot replace the voter of {lost.name}."
                    raise _needs_voters(what, error) from error
            await asyncio.sleep(RETRY_PAUSE_S)


async def _replace_once(client: EtcdClient, others: list[Machine], new: Machine) -> None:
    for each in others:
        # A linearizable read shows that the voter has a majority, and that its list is current.
        await client.post(each.client_url, "/v3/kv/range", {"key": "AA=="}, ANSWER_TIMEOUT_S)
    members, kept = await _members(client, others[0]), {each.peer_url for each in others}
    rest = [each for each in members if each.peer_url not in kept]
    if len(rest) > 1 or len(members) - len(rest) != len(kept):
        raise Refused(
            "The voters are not those of this cluster directory.",
            f"etcd lists {', '.join(sorted(each.peer_url for each in members))}",
            "use the newest copy of the directory, or:  replctl cluster rebuild",
            code="CLUSTER_CONFLICT",
        )
    for member in rest:
        await _ask(client, others[0], "remove", ID=member.id)
    await _ask(client, others[0], "add", peerURLs=[new.peer_url])
