"""Finding the voters again, for a node that has missed the moves of their votes.

A running node follows each move, because most of the voters that it knows confirm the new list. A
node that was off may know only one of the present voters, or none. It then relies on the id of the
etcd cluster that it last used. A move keeps that id, and a rebuild of the voters changes it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable

from repl.cluster.etcd import moved_votes
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient
from repl.cluster.etcd.voter_state import VoterState, read_state
from repl.config.addresses import Address, numeric_host, parse_address
from repl.config.constants import VOTER_CLIENT_PORT
from repl.messages.steps import Step


class VoterSearch:
    """One node's search. `keep` stores a new cluster id for the node's next start."""

    def __init__(self, client: EtcdClient, node: str, keep: Callable[[str], object]) -> None:
        self._client = client
        self._node = node
        self._keep = keep
        #: The id that most of this node's voters last gave. Empty if it is not known.
        self.cluster_id = ""
        #: Returns the addresses of the catalogue's nodes. A vote can move to any of them.
        self.node_addresses: Callable[[], Iterable[str]] = tuple
        #: The voters that the last search has found, if it could not verify their cluster.
        self.unverified: list[str] = []

    @property
    def join_advice(self) -> Step:
        """The step that gives this node the present voters, whichever those are."""
        return Step(
            "join again with the bundle from the cluster directory DIR",
            f"replctl cluster join --overwrite DIR/{self._node}.tgz",
            node=self._node,
        )

    def on_majority(self, cluster_id: str) -> None:
        """Note that most of the node's voters have given this id."""
        if cluster_id != self.cluster_id:
            self.cluster_id = cluster_id
            self._keep(cluster_id)

    async def find(self, known: Collection[str]) -> list[str] | None:
        """Return the client URLs of this node's voters, if they are others than `known`."""
        urls = {*known, *filter(None, map(_client_url, self.node_addresses()))}
        answers = [each for each in await asyncio.gather(*map(self._ask, urls)) if each]
        moved = [
            state
            for state, has_mark in answers
            if has_mark
            and state.voting_urls != frozenset(known)
            and moved_votes.are_usable(state.voting_urls)
        ]
        # With two clusters in sight, as amid a rebuild, only an operator knows the right one.
        if moved and all(state.cluster_id == self.cluster_id for state, _ in answers):
            self.unverified = []
            return sorted(max(moved, key=lambda each: each.raft_index).voting_urls)
        self.unverified = sorted(moved[0].voting_urls) if moved else []
        return None

    async def _ask(self, url: str) -> tuple[VoterState, bool] | None:
        """Return a voter's state, and whether a vote has ever moved. None without a majority."""
        try:
            # After a linearizable read, the voter's list of members is current.
            mark = await self._client.read_at(url, moved_votes.MARK_KEY)
            state = await read_state(self._client, url)
        except EtcdError:
            return None
        return state, mark is not None


def _client_url(node_address: str) -> str | None:
    """Return where that node's voter would listen, or None if the address is no IP address."""
    try:
        host = parse_address(node_address, VOTER_CLIENT_PORT).host
    except ValueError:
        return None
    return None if numeric_host(host) is None else f"https://{Address(host, VOTER_CLIENT_PORT)}"
