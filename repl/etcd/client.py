"""A linearizable read and a compare-and-swap on one key, through etcd's JSON gateway.

Nothing else of etcd is used: no lease, no watch, no revision and no cluster id. Revisions go back
and the id stays the same when etcd is wiped or restored, so neither proves anything.

A dead voter may leave a request unanswered. A read is therefore repeated at the next voter after a
short time, and the first answer counts. A swap is sent once, to the voter that answered last.
"""

from __future__ import annotations

import asyncio
import base64
import json
import ssl
from collections.abc import Sequence
from typing import Any, Final, cast

import aiohttp

from repl.sanitize import one_line

#: How long a read waits for one voter before it asks the next as well.
HEDGE_S: Final = 0.1
#: Short, because a read that a voter forwarded to a dead leader is lost. The caller asks again.
READ_TIMEOUT_S: Final = 1.0
SWAP_TIMEOUT_S: Final = 3.0
ANSWER_BYTES_MAX: Final = 16 << 10
#: One character for each byte, so that any value can be read and compared again.
_ENCODING: Final = "latin-1"


class EtcdError(Exception):
    """etcd gave no usable answer. After a swap, the swap may still take effect."""


class EtcdClient:
    """The client for one etcd cluster. Create it in a running loop, and `close` it."""

    def __init__(self, endpoints: Sequence[str], context: ssl.SSLContext | None) -> None:
        #: The voter that answered last comes first.
        self._endpoints = list(endpoints)
        connector = aiohttp.TCPConnector(ssl=context or True, limit=0)
        self._session = aiohttp.ClientSession(connector=connector)

    async def close(self) -> None:
        await self._session.close()

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None if it is missing. Raises EtcdError."""
        waiting, failures = list(self._endpoints), []
        asked: dict[asyncio.Task[str | None], str] = {}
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
                        value = task.result()
                    except EtcdError as error:
                        failures.append(str(error))
                        continue
                    self._endpoints.remove(endpoint)
                    self._endpoints.insert(0, endpoint)
                    return value
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        raise EtcdError("; ".join(sorted(failures)))

    async def _read_at(self, endpoint: str, key: str) -> str | None:
        answer = await self.post(endpoint, "/v3/kv/range", {"key": _encoded(key)}, READ_TIMEOUT_S)
        match answer.get("kvs"):
            case None if "count" not in answer:
                return None
            case [{"key": found} as pair] if found == _encoded(key):
                try:
                    return base64.b64decode(pair.get("value", ""), validate=True).decode(_ENCODING)
                except (ValueError, TypeError):
                    pass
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
            case {"succeeded": True, "responses": [{"response_put": dict()}]}:
                return True
            case answer if answer.get("succeeded", False) is False:  # the gateway omits false
                return False
        raise EtcdError(f"{endpoint}: its answer does not fit the question")

    async def post(
        self, endpoint: str, path: str, body: dict[str, Any], timeout_s: float
    ) -> dict[str, Any]:
        """Send one request to one voter, and return its answer. Raises EtcdError."""
        data = b""
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._session.post(endpoint + path, json=body, allow_redirects=False) as response,
            ):
                while len(data) <= ANSWER_BYTES_MAX and (more := await response.content.readany()):
                    data += more
        except TimeoutError:
            raise EtcdError(f"{endpoint}: no answer in {timeout_s:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            raise EtcdError(f"{endpoint}: {_reason(error)}") from None
        try:
            answer = json.loads(data) if len(data) <= ANSWER_BYTES_MAX else None
        except (ValueError, RecursionError):
            answer = None
        match answer:
            case {"header": {"cluster_id": str()}} if response.status == 200:
                return cast(dict[str, Any], answer)
            case {"message": str(message)}:
                raise EtcdError(f"{endpoint}: {one_line(message[:120])}")
        raise EtcdError(f"{endpoint}: the answer is not etcd's (HTTP status {response.status})")


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode(_ENCODING)).decode()


def _reason(error: Exception) -> str:
    cause = getattr(error, "os_error", error)
    if isinstance(cause, ConnectionRefusedError):
        return "connection refused"
    return one_line(str(cause)[:160]) or type(cause).__name__
