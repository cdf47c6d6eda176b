"""The supervisor's connection to etcd, which serves the register requests of all workers.

It decides nothing. The rules are in the core, which expects that results may be late or lost.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable

from repl.api.schema import VolumeStatus
from repl.background import spawn
from repl.config.failover import FailoverSettings
from repl.core.model.failover import RegisterRequest, RegisterResult
from repl.etcd.client import EtcdClient, EtcdError


class EtcdArbiter:
    """One node's use of etcd. Create it in a running loop, and `close` it."""

    def __init__(self, settings: FailoverSettings, node: str) -> None:
        self._prefix = settings.prefix
        context = None
        if (files := settings.tls_files(node)) is not None:
            context = ssl.create_default_context(cafile=files.authority)
            context.load_cert_chain(files.certificate, files.key)
        self._client = EtcdClient([str(each) for each in settings.endpoints], context)
        self._tasks: set[asyncio.Task[None]] = set()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._client.close()

    def serve(self, request: RegisterRequest, reply: Callable[[RegisterResult], object]) -> None:
        """Start a worker's request, and call `reply` when it has ended."""
        task = spawn(asyncio.get_running_loop(), self._serve(request, reply), "ask etcd")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(
        self, request: RegisterRequest, reply: Callable[[RegisterResult], object]
    ) -> None:
        number, key = request.number, f"{self._prefix}/{request.key}"
        try:
            if request.value is None:
                result = RegisterResult(number, value=await self._client.read(key))
            else:
                swapped = await self._client.swap(key, request.expected, request.value)
                result = RegisterResult(number, swapped=swapped)
        except EtcdError as error:
            result = RegisterResult(number, error=str(error))
        reply(result)

    def with_blockers(self, volume: VolumeStatus) -> VolumeStatus:
        """Return the volume's status with the failover blockers that concern the voters."""
        return volume
