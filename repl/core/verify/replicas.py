"""The replicas that a check reads, as its leader sees them. `Replicas` alone is the local one.

Requests are valid for one *term*. That of a single replica lasts while it is healthy, and neither
its role nor its size changes. `Pair` adds the peer's replica.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from functools import partial

from repl.core.model.differences import Span
from repl.core.model.verify_jobs import VerifyResult
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.verify.replica import LocalReplica
from repl.core.verify.requests import DECLINED, Then, VerifyRequest


class Replicas:
    """The requests in flight. Without a peer, the local replica answers for both."""

    def __init__(self, volume: VolumeState, replica: LocalReplica) -> None:
        self.volume = volume
        self.replica = replica
        #: The peer whose replica is read too.
        self.other: Peer | None = None
        #: Counts the terms. `_facts` describes the current one, and is None between two.
        self._term = 0
        self._facts: tuple[Hashable, ...] | None = None
        self._number = 0
        #: This node's requests to either replica: (request, callback, whether the peer has it).
        self._open: dict[int, tuple[VerifyRequest, Then, bool]] = {}
        #: What `unanswered` was at the end of the last term.
        self.left_unanswered: set[Span] = set()
        #: Called when a term has ended, before the declined callbacks.
        self.on_term_ended: Callable[[], None] = lambda: None

    @property
    def others(self) -> list[Peer]:
        """The other nodes whose replicas are read."""
        return [] if self.other is None else [self.other]

    @property
    def lacks_a_replica(self) -> bool:
        """Whether the volume has three replicas, and these are only two of them."""
        return self.volume.third is not None and len(self.others) == 1

    @property
    def node_ids(self) -> tuple[int, ...]:
        """The nodes of the replicas, this one first."""
        return self.volume.record.node_id, *[peer.node_id for peer in self.others]

    @property
    def is_busy(self) -> bool:
        """Whether a request is in flight."""
        return bool(self._open)

    @property
    def unanswered(self) -> set[Span]:
        """The spans of the requests that another node has yet to answer."""
        remote = (request for request, _then, is_remote in self._open.values() if is_remote)
        return {(request.offset, request.length) for request in remote}

    @property
    def silent_s(self) -> float:
        """The time since any peer last answered a check that had to read its disk."""
        state, now_s = self.replica.state, self.volume.now
        return min((state.silent_s(peer.name, now_s) for peer in self.others), default=math.inf)

    def _conditions(self) -> tuple[Hashable, ...] | None:
        volume, record = self.volume, self.volume.record
        if volume.failed or volume.abandoned_writes or record.inconsistent or record.fresh:
            return None
        return volume.is_primary, volume.size_bytes, volume.commits.generation_id

    def check_term(self) -> bool:
        """End the term if its conditions have changed. Return whether requests may be made."""
        facts = self._conditions()
        if facts != self._facts:
            if self._facts is not None:
                self.end_term()
            self._facts = facts
        return facts is not None

    def end_term(self) -> None:
        """Decline all requests in flight."""
        self._term += 1
        # With three replicas, the end of a pair's term causes a second call, which has no requests.
        if self._facts is not None:
            self.left_unanswered = self.unanswered
        self._facts = None
        ended, self._open = self._open, {}
        self._withdraw_requests()
        self.on_term_ended()
        for _request, then, _is_remote in ended.values():
            then(DECLINED)

    def _withdraw_requests(self) -> None:
        """Keep other nodes from acting on the ended term's requests. No reservation has ended."""

    def ask(self, request: VerifyRequest, then: Then, *, is_remote: bool) -> None:
        """Ask one replica, and call `then` once. The caller must have checked the term."""
        assert self._facts is not None, "a request outside a term"
        assert not is_remote
        self._number += 1
        self._open[self._number] = request, then, False
        is_valid = partial(self._is_term, self._term)
        on_result = partial(self._on_result, self._number)
        self.replica.carry_out(request, is_valid, on_result, self.other)

    def ask_both(
        self, request: VerifyRequest, then: Callable[[VerifyResult, VerifyResult], None]
    ) -> None:
        """Ask both replicas, and call `then` with the local and the remote result."""
        self.ask(request, lambda result: then(result, result), is_remote=False)

    def _on_result(self, number: int, result: VerifyResult) -> None:
        self.check_term()
        if (entry := self._open.pop(number, None)) is not None:
            entry[1](result)

    def _is_term(self, term: int) -> bool:
        return self.check_term() and self._term == term
