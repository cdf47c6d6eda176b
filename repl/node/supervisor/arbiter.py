"""The supervisor's connection to etcd, which serves the register requests of all workers.

It decides nothing. The rules are in the core, which expects that results may be late or lost.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final
from weakref import WeakSet

from repl.api.schema import VoterStatus
from repl.cluster.etcd import moved_votes
from repl.cluster.etcd.batching import SharedReads, read_all
from repl.cluster.etcd.causes import EtcdError
from repl.cluster.etcd.client import EtcdClient, client_context
from repl.cluster.etcd.position import PositionMeter
from repl.cluster.etcd.voter_search import VoterSearch
from repl.cluster.etcd.voters import VoterWatch
from repl.config.failover import FailoverSettings, Login
from repl.config.settings import Config
from repl.core.model.failover import Blocker, LogPosition, RegisterRequest, RegisterResult
from repl.messages.errors import ConfigMistake
from repl.messages.steps import Steps
from repl.node.supervisor import file_work
from repl.node.supervisor.lifecycle import Lifecycle
from repl.node.supervisor.reload_steps import Commit
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

#: Less than the time for which the core waits for a result.
PATIENCE_MAX_S: Final = 4.0
#: So long after a request began, its result goes to the core without etcd's position.
POSITION_DEADLINE_S: Final = 4.5

#: A request, and the function that takes its result.
_Asked = tuple[RegisterRequest, Callable[[RegisterResult], object]]


def _patience_s(settings: FailoverSettings) -> float:
    """A long lease is for slow machines, where a TLS handshake can outlast a short timeout."""
    return min(settings.lease_s / 2, PATIENCE_MAX_S)


def _read_credentials(
    settings: FailoverSettings, node: str
) -> tuple[ssl.SSLContext | None, Login | None]:
    """Read the files with which the node uses etcd. Raises OSError or ValueError."""
    files = settings.tls_files(node)
    return None if files is None else client_context(files), settings.read_login()


class EtcdArbiter:
    """One node's use of etcd. Create it in a running loop, and `close` it.

    `emit` takes an event's code, text and fields. `voters` are those that `state_dir` has stored.
    """

    def __init__(
        self,
        settings: FailoverSettings,
        node: str,
        emit: Callable[..., None],
        state_dir: str = "",
        voters: Sequence[str] = (),
    ) -> None:
        self._store_voters = partial(moved_votes.store, state_dir, settings)
        self._store_cluster_id = partial(moved_votes.store_cluster_id, state_dir, settings)
        self._storing = asyncio.Lock()
        self._prefix = settings.prefix
        self._node = node
        context, login = _read_credentials(settings, node)
        endpoints = [str(each) for each in settings.endpoints]
        self.client = EtcdClient(endpoints, context, _patience_s(settings))
        self.client.tls_files = settings.tls_files(node)
        self.client.use_login(login)
        self._meter = PositionMeter(self.client)
        self._shared = SharedReads[_Asked](self._start_reads)
        self._volumes: WeakSet[WorkerProcess] = WeakSet()
        self._tasks = Tasks()
        self.search = VoterSearch(self.client, node, self._on_new_cluster_id)
        search = self.search if moved_votes.can_move(settings) else None
        if search is not None:
            self._tasks.start(self._load_cluster_id(state_dir, settings), "read etcd's cluster id")
        self._watch = VoterWatch(self.client, settings, emit, voters, self._on_new_voters, search)
        self._tasks.start(self._watch.run(), "watch the etcd voters")
        if settings.warning:
            emit("VOTERS_ON_LOOPBACK", f"For trying it out only: {settings.warning}.")

    async def close(self) -> None:
        self._shared.close()
        await self._tasks.close()
        await self.client.close()

    def _on_new_voters(self, voters: Sequence[str]) -> None:
        self._tasks.start(self._keep(partial(self._store_voters, voters)), "store the voters")

    async def _load_cluster_id(self, state_dir: str, settings: FailoverSettings) -> None:
        stored = await file_work.run(moved_votes.load_cluster_id, state_dir, settings)
        # The voters may have answered sooner than the disk.
        self.search.cluster_id = self.search.cluster_id or stored

    def _on_new_cluster_id(self, cluster_id: str) -> None:
        store = partial(self._store_cluster_id, cluster_id)
        self._tasks.start(self._keep(store), "store etcd's cluster id")

    async def _keep(self, store: Callable[[], None]) -> None:
        # After a failure, the next start learns it from etcd again.
        async with self._storing:
            with suppress(OSError):
                await file_work.run(store)

    def add(self, _config: Config, worker: WorkerProcess, _lifecycle: Lifecycle) -> None:
        worker.arbiter_calls.use_etcd(self.serve)
        self._volumes.add(worker)

    async def prepare(self, config: Config, _undo: AsyncExitStack) -> Commit | None:
        """Read the certificates and the password for a reload. Only new requests use them."""
        try:
            context, login = await file_work.run(_read_credentials, config.failover, self._node)
        except (OSError, ValueError) as error:
            what = "Cannot use the certificates or the password of [failover]."
            raise ConfigMistake(what, str(error), config.file) from None

        async def commit() -> None:
            self.client.patience_s = _patience_s(config.failover)
            self.client.tls_files = config.failover.tls_files(self._node)
            self.client.use_context(context)
            self.client.use_login(login)

        return commit

    def serve(
        self,
        request: RegisterRequest,
        reply: Callable[[RegisterResult], object],
        may_wait: bool = False,
    ) -> None:
        """Start a worker's request, and call `reply` when it has ended.

        may_wait: a read is the routine poll of an idle volume, which can go with others.
        """
        if may_wait and request.value is None:
            self._shared.add((request, reply), len(self._volumes))
        else:
            self._tasks.start(self._serve(request, reply), "ask etcd")

    def _start_reads(self, reads: list[_Asked], began_s: float) -> None:
        self._tasks.start(self._serve_reads(reads, began_s), "ask etcd")

    async def _serve_reads(self, reads: list[_Asked], began_s: float) -> None:
        keys = [f"{self._prefix}/{request.key}" for request, _reply in reads]
        try:
            values = await read_all(self.client, keys)
        except EtcdError as error:
            for request, reply in reads:
                reply(RegisterResult(request.number, error=str(error), remedy=error.remedy))
            return
        is_fresh = any(request.needs_fresh_position for request, _reply in reads)
        position = await self._position(keys[0], began_s, is_fresh=is_fresh)
        for key, (request, reply) in zip(keys, reads, strict=True):
            reply(RegisterResult(request.number, value=values.get(key), position=position))

    async def _serve(
        self, request: RegisterRequest, reply: Callable[[RegisterResult], object]
    ) -> None:
        number, key = request.number, f"{self._prefix}/{request.key}"
        began_s = asyncio.get_running_loop().time()
        try:
            if request.value is None:
                result = RegisterResult(number, value=await self.client.read(key))
            else:
                swapped = await self.client.swap(key, request.expected, request.value)
                result = RegisterResult(number, swapped=swapped)
        except EtcdError as error:
            result = RegisterResult(number, error=str(error), remedy=error.remedy)
        is_fresh = request.needs_fresh_position
        if not result.error and (request.value is None or (result.swapped and is_fresh)):
            result = result._replace(position=await self._position(key, began_s, is_fresh=is_fresh))
        reply(result)

    async def _position(self, key: str, began_s: float, *, is_fresh: bool) -> LogPosition | None:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(began_s + POSITION_DEADLINE_S):
                return await self._meter.position(key, is_fresh=is_fresh)
        return None

    def voters(self) -> list[VoterStatus]:
        """Return `voters` of the node's status."""
        return self._watch.voters()

    def remedy(self) -> Steps:
        """Return the next step for a node that cannot use etcd, or "" if the voters show none."""
        return next((each.advice for each in self._watch.blockers()), "")

    def blockers(self, _volume: str) -> Iterable[Blocker]:
        """Return the failover blockers that concern the voters."""
        return self._watch.blockers()
