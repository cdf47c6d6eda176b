"""A linearizable read and a compare-and-swap on one key, through etcd's JSON gateway.

No etcd lease or watch is used, and a swap compares no revision. Revisions go back and the cluster
id stays the same when etcd is wiped or restored, so neither proves that the data is intact.

If the endpoints belong to different clusters by mistake, each cluster could grant a claim. So an
answer counts only if more than half of the endpoints last gave the same cluster id.

A dead voter may leave a request unanswered. A read is therefore repeated at the next voter after a
short time, and the first answer counts. A swap is sent once, to the voter that answered last.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import ssl
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast

import aiohttp

from repl.sanitize import one_line
from repl.tls.files import TlsFiles

#: How long a read waits for one voter before it asks the next as well.
HEDGE_S: Final = 0.1
#: Short, because a read that a voter forwarded to a dead leader is lost. The caller asks again.
READ_TIMEOUT_S: Final = 1.0
SWAP_TIMEOUT_S: Final = 3.0
CLOSE_TIMEOUT_S: Final = 1.0
ANSWER_BYTES_MAX: Final = 16 << 10
#: One character for each byte, so that any value can be read and compared again.
_ENCODING: Final = "latin-1"
_MINORITY: Final = "it answers, but most endpoints are not known to be of its etcd cluster"
_CLOSED: Final = "it closed the connection; check http or https, and this node's certificate"


class EtcdError(Exception):
    """etcd gave no usable answer. After a swap, the swap may still take effect."""


class _InterruptedError(EtcdError):
    """A kept connection had gone stale, or the leader changed. Asking again at once may work."""


class _Read(NamedTuple):
    header: dict[str, Any]
    value: str | None


class EtcdClient:
    """The client for one etcd cluster. Create it in a running loop, and `close` it.

    patience_s: a longer timeout for each request, for slow machines or networks.
    """

    def __init__(
        self, endpoints: Sequence[str], context: ssl.SSLContext | None, patience_s: float = 0.0
    ) -> None:
        self._patience_s = patience_s
        #: The voter that answered last comes first.
        self._endpoints = list(endpoints)
        self._cluster_ids: dict[str, str] = {}
        self._context = context
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

    def use_context(self, context: ssl.SSLContext | None) -> None:
        """Send later requests over new connections with this context. Running ones go on."""
        self._context = context

    async def close(self) -> None:
        # A dead voter does not answer the end of a TLS session.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self._session.close()

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None if it is missing. Raises EtcdError."""
        _, answer = await self._read(key)
        return answer.value

    async def read_header(self, key: str) -> tuple[str, dict[str, Any]]:
        """Read the key. Return the endpoint that answered, and its header. Raises EtcdError."""
        endpoint, answer = await self._read(key)
        return endpoint, answer.header

    async def _read(self, key: str) -> tuple[str, _Read]:
        waiting = list(self._endpoints)
        asked: dict[asyncio.Task[_Read], str] = {}
        answers: dict[str, _Read] = {}
        failures: dict[str, str] = {}
        try:
            while waiting or asked:
                if waiting:
                    endpoint = waiting.pop(0)
                    asked[asyncio.create_task(self._read_at(endpoint, key))] = endpoint
                timeout_s = HEDGE_S if waiting else None
                done, _ = await asyncio.wait(
                    asked, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    endpoint = asked.pop(task)
                    try:
                        answers[endpoint] = task.result()
                    except EtcdError as error:
                        failures[endpoint] = str(error)
                for endpoint, answer in answers.items():
                    if self._has_majority(answer.header["cluster_id"]):
                        self._endpoints.remove(endpoint)
                        self._endpoints.insert(0, endpoint)
                        return endpoint, answer
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        failures |= {endpoint: f"{endpoint}: {_MINORITY}" for endpoint in answers}
        raise EtcdError("; ".join(sorted(failures.values())))

    def _has_majority(self, cluster_id: str) -> bool:
        return 2 * list(self._cluster_ids.values()).count(cluster_id) > len(self._endpoints)

    async def _read_at(self, endpoint: str, key: str) -> _Read:
        ask = partial(self.post, endpoint, "/v3/kv/range", {"key": _encoded(key)}, READ_TIMEOUT_S)
        try:
            answer = await ask()
        except _InterruptedError:
            answer = await ask()
        header = answer["header"]
        match answer.get("kvs"):
            case None if "count" not in answer:
                return _Read(header, None)
            case [{"key": found} as pair] if found == _encoded(key):
                with contextlib.suppress(ValueError, TypeError):
                    value = base64.b64decode(pair.get("value", ""), validate=True)
                    return _Read(header, value.decode(_ENCODING))
        raise EtcdError(f"{endpoint}: its answer does not fit the question")

    async def swap(self, key: str, expected: str | None, value: str) -> bool:
        """Store `value` if the key holds `expected`, or is missing for None. Raises EtcdError."""
        compare = {"key": _encoded(key), "result": "EQUAL"}
        if expected is None:
            compare |= {"target": "CREATE", "create_revision": "0"}
        else:
            compare |= {"target": "VALUE", "value": _encoded(expected)}
        put = {"request_put": {"key": _encoded(key), "value": _encoded(value)}}
        endpoint, body = self._endpoints[0], {"compare": [compare], "success": [put]}
        match await self.post(endpoint, "/v3/kv/txn", body, SWAP_TIMEOUT_S):
            case {"header": {"cluster_id": cluster_id}} if not self._has_majority(cluster_id):
                raise EtcdError(f"{endpoint}: {_MINORITY}")
            case {"succeeded": True, "responses": [{"response_put": dict()}]}:
                return True
            case answer if answer.get("succeeded", False) is False:  # the gateway omits false
                return False
        raise EtcdError(f"{endpoint}: its answer does not fit the question")

    async def post(
        self, endpoint: str, path: str, body: dict[str, Any], timeout_s: float
    ) -> dict[str, Any]:
        """Send one request to one voter, and return its answer. Raises EtcdError."""
        data, timeout_s = b"", max(timeout_s, self._patience_s)
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._session.post(
                    endpoint + path, json=body, allow_redirects=False, ssl=self._context or True
                ) as response,
            ):
                while len(data) <= ANSWER_BYTES_MAX and (more := await response.content.readany()):
                    data += more
        except TimeoutError:
            raise EtcdError(f"{endpoint}: no answer in {timeout_s:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            raise _failure(endpoint, error) from None
        try:
            answer = json.loads(data) if len(data) <= ANSWER_BYTES_MAX else None
        except (ValueError, RecursionError):
            answer = None
        match answer:
            case {"header": {"cluster_id": str(cluster_id)}} if response.status == 200:
                self._cluster_ids[endpoint] = cluster_id
                return cast(dict[str, Any], answer)
            case {"message": "etcdserver: leader changed"}:
                raise _InterruptedError(f"{endpoint}: the leader changed")
            case {"message": str(message)}:
                raise EtcdError(f"{endpoint}: {one_line(message[:120])}")
        raise EtcdError(f"{endpoint}: the answer is not etcd's (HTTP status {response.status})")


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode(_ENCODING)).decode()


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the TLS context for the voters. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(files.authority)
    context.load_cert_chain(files.certificate, files.key)
    return context


def _failure(endpoint: str, error: Exception) -> EtcdError:
    """Name the cause of a request that got no HTTP response."""
    causes: list[BaseException] = [error]
    while causes[-1].__cause__ is not None:
        causes.append(causes[-1].__cause__)
    cause = causes[-1]
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason = f"this node rejects its certificate: {cause.verify_message.rstrip('.')}"
    elif isinstance(cause, ssl.SSLError) and "ALERT" in str(cause.reason):
        reason = f"it rejects this node's certificate or TLS version ({cause.reason})"
    elif isinstance(cause, ssl.SSLError):
        reason = f"TLS fails ({cause.reason}); does it use http?"
    elif isinstance(error, aiohttp.ClientConnectorError):
        number = error.errno or 0
        reason = os.strerror(number).lower() if number > 0 else str(error.strerror or _CLOSED)
    elif isinstance(error, aiohttp.ClientConnectionError):
        return _InterruptedError(f"{endpoint}: {_CLOSED}")
    else:
        reason = "the answer is not HTTP, or is incomplete"
    return EtcdError(f"{endpoint}: {one_line(reason[:160])}")
