"""Linearizable reads and a compare-and-swap, through etcd's JSON gateway.

No etcd lease or watch is used, and a swap compares no revision. Revisions go back and the cluster
id stays the same when etcd is wiped or restored, so neither proves that the data is intact.

If the endpoints belong to different clusters by mistake, each cluster could grant a claim. So an
answer counts only if more than half of the endpoints last gave the same cluster id.

A dead voter may leave a request unanswered. A read is therefore repeated at the next voter after a
short time, and the first answer counts. The other requests run to their end. Cancelling one closes
its connection, and the new TLS handshakes would make a slow voter slower still. A swap is sent
once, to the voter that answered last.

The client logs in only when a voter asks for that, and keeps the token. A login adds an entry to
etcd's log that changes no key, and many such entries would hide a restore.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import re
import ssl
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast

import aiohttp

from repl.cluster.etcd import causes
from repl.cluster.etcd.causes import EtcdError
from repl.config.failover import Login
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Steps
from repl.system.tls.files import TlsFiles

#: A read asks the next voter too after this time, or a tenth of `patience_s` if that is longer.
HEDGE_S: Final = 0.1
#: Short, because a read that a voter forwarded to a dead leader is lost. The caller asks again.
READ_TIMEOUT_S: Final = 1.0
SWAP_TIMEOUT_S: Final = 3.0
CLOSE_TIMEOUT_S: Final = 1.0
#: A refused login is not repeated sooner, because each costs the voter 0.1 s of a processor.
LOGIN_PAUSE_S: Final = 5.0
ANSWER_BYTES_MAX: Final = 16 << 10
PAGE_BYTES_MAX: Final = 1 << 20
RANGE_BYTES_MAX: Final = 64 << 20
PAGE_KEYS_MAX: Final = 1000
_LOGIN_PATH: Final = "/v3/auth/authenticate"
_TOKEN: Final = re.compile(r"[!-~]+")
_DECIMAL: Final = re.compile(r"[0-9]{1,20}")
_ETCDS_OWN: Final = re.compile(r"etcdserver: |auth: |context |connection (error|closed)|transport ")
#: One character for each byte, so that any value can be read and compared again.
_ENCODING: Final = "latin-1"
_MINORITY: Final = "it answers, but most endpoints are not known to be of its etcd cluster"
_CLOSED: Final = "it closed the connection; check http or https, and this node's certificate"


class _NoLoginError(EtcdError):
    """The voter wants a login, or a newer one. The request has had no effect."""


class _InterruptedError(EtcdError):
    """A kept connection had gone stale, or the leader changed. Asking again at once may work."""


class _Read(NamedTuple):
    header: dict[str, Any]
    value: Any


class EtcdClient:
    """The client for one etcd cluster. Create it in a running loop, and `close` it.

    patience_s: a longer timeout for each request, for slow machines or networks.
    """

    def __init__(
        self, endpoints: Sequence[str], context: ssl.SSLContext | None, patience_s: float = 0.0
    ) -> None:
        self.patience_s = patience_s
        #: The voter that answered last comes first.
        self._endpoints = list(endpoints)
        self._cluster_ids: dict[str, str] = {}
        self._context = context
        #: The files of that context, which the advised `etcdctl` commands need too.
        self.tls_files: TlsFiles | None = None
        self._revision = 0
        self._login: Login | None = None
        #: By endpoint: the token, the last login, and a refused login with the end of its pause.
        self._tokens: dict[str, str] = {}
        self._logins: dict[str, asyncio.Task[EtcdError | None]] = {}
        self._refused: dict[str, tuple[EtcdError, float]] = {}
        #: The requests that still run although their read has ended.
        self._outrun: set[asyncio.Task[_Read]] = set()
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

    def use_context(self, context: ssl.SSLContext | None) -> None:
        """Send later requests over new connections with this context. Running ones go on."""
        self._context = context

    def use_endpoints(self, endpoints: Sequence[str]) -> None:
        """Ask these voters from now on. They must be members of the same etcd cluster."""
        kept = [each for each in self._endpoints if each in endpoints]
        self._endpoints = kept + [each for each in endpoints if each not in kept]

    def with_access(self, remedy: Steps) -> Advice:
        """Return advice whose `etcdctl` commands reach the voters as this client does."""
        has_login = self._login is not None
        return causes.with_access(remedy, self._endpoints, self.tls_files, has_login=has_login)

    def use_login(self, login: Login | None) -> None:
        """Log in as this user from now on, where a voter asks for a login."""
        if login != self._login:
            self._login, self._tokens, self._refused = login, {}, {}

    async def close(self) -> None:
        tasks = (*self._logins.values(), *self._outrun)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        # A dead voter does not answer the end of a TLS session.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self._session.close()

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None if it is missing. Raises EtcdError."""
        _, answer = await self._read(partial(self._read_at, key=key))
        return cast(str | None, answer.value)

    async def read_keys(self, keys: Sequence[str]) -> dict[str, str]:
        """Return the values of those keys that exist, from one request. Raises EtcdError."""
        _, answer = await self._read(partial(self._read_keys_at, keys))
        return cast(dict[str, str], answer.value)

    async def _read_keys_at(self, keys: Sequence[str], endpoint: str) -> _Read:
        # A transaction that only reads is linearizable, and adds no entry to etcd's log.
        body = {"success": [{"request_range": {"key": _encoded(key)}} for key in keys]}
        answer = await self._post_read(endpoint, "/v3/kv/txn", body)
        with contextlib.suppress(ValueError, TypeError, KeyError):
            parts = zip(keys, answer["responses"], strict=True)
            found = {key: _value_in(part["response_range"], key, endpoint) for key, part in parts}
            return _Read(answer["header"], {k: v for k, v in found.items() if v is not None})
        raise EtcdError(f"{endpoint}: its answer does not fit the question")

    async def read_prefix(self, prefix: str, after_revision: int = 0) -> tuple[dict[str, str], int]:
        """Return the values under a prefix, by the rest of their keys, and etcd's revision.

        It leaves out the keys that have not changed since `after_revision`. All pages are read at
        the revision of the first. Raises EtcdError.
        """
        body = {"range_end": _encoded(prefix + "\xff"), "limit": str(PAGE_KEYS_MAX)}
        body |= {"min_mod_revision": str(after_revision + 1)} if after_revision else {}
        values: dict[str, str] = {}
        start, revision = prefix, 0
        while start:
            page = body | {"key": _encoded(start), "revision": str(revision)}
            _, answer = await self._read(partial(self._read_page_at, page))
            found, start = answer.value
            values |= {key.removeprefix(prefix): value for key, value in found.items()}
            revision = revision or number_in(answer.header, "revision") or 0
        return values, revision

    async def _read_page_at(self, body: dict[str, str], endpoint: str) -> _Read:
        """Read one page of a range of keys from one voter. Raises EtcdError.

        The result's value holds the page's values, and the next page's first key or "".
        """
        answer = await self.post(endpoint, "/v3/kv/range", body, SWAP_TIMEOUT_S)
        with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError):
            pairs = answer.get("kvs", ())
            values = {_decoded(pair["key"]): _decoded(pair.get("value", "")) for pair in pairs}
            start = f"{max(values)}\0" if answer.get("more") else ""
            if not start or start > _decoded(body["key"]):
                return _Read(answer["header"], (values, start))
        raise EtcdError(f"{endpoint}: its answer does not fit the question")

    async def read_header(self, key: str) -> tuple[str, dict[str, Any]]:
        """Read the key. Return the endpoint that answered, and its header. Raises EtcdError."""
        endpoint, answer = await self._read(partial(self._read_at, key=key))
        return endpoint, answer.header

    async def _read(
        self, read_at: Callable[[str], Coroutine[Any, Any, _Read]]
    ) -> tuple[str, _Read]:
        waiting = list(self._endpoints)
        asked: dict[asyncio.Task[_Read], str] = {}
        answers: dict[str, _Read] = {}
        failures: dict[str, EtcdError] = {}
        try:
            while waiting or asked:
                if waiting:
                    endpoint = waiting.pop(0)
                    asked[asyncio.create_task(read_at(endpoint))] = endpoint
                timeout_s = max(HEDGE_S, self.patience_s / 10) if waiting else None
                done, _ = await asyncio.wait(
                    asked, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    endpoint = asked.pop(task)
                    try:
                        answers[endpoint] = task.result()
                    except EtcdError as error:
                        failures[endpoint] = error
                for endpoint, answer in answers.items():
                    if self.has_majority(answer.header["cluster_id"]):
                        self._endpoints.sort(key=endpoint.__ne__)
                        return endpoint, answer
        finally:
            for task in asked:
                self._outrun.add(task)
                task.add_done_callback(self._forget)
        failures |= {endpoint: EtcdError(f"{endpoint}: {_MINORITY}") for endpoint in answers}
        raise causes.joined(failures)

    def _forget(self, task: asyncio.Task[_Read]) -> None:
        self._outrun.remove(task)
        with contextlib.suppress(EtcdError, asyncio.CancelledError):
            task.result()

    def has_majority(self, cluster_id: str) -> bool:
        """Return whether more than half of the endpoints last gave this cluster id."""
        ids = [self._cluster_ids.get(each) for each in self._endpoints]
        return 2 * ids.count(cluster_id) > len(ids)

    async def read_at(self, endpoint: str, key: str, *, is_local: bool = False) -> str | None:
        """Return the key's value at one voter, of whichever cluster. Raises EtcdError.

        is_local: take the voter's own copy, which needs no majority and may be outdated.
        """
        body = {"key": _encoded(key), "serializable": is_local}
        return _value_in(await self._post_read(endpoint, "/v3/kv/range", body), key, endpoint)

    async def _read_at(self, endpoint: str, key: str) -> _Read:
        answer = await self._post_read(endpoint, "/v3/kv/range", {"key": _encoded(key)})
        return _Read(answer["header"], _value_in(answer, key, endpoint))

    async def _post_read(self, endpoint: str, path: str, body: dict[str, Any]) -> dict[str, Any]:
        try:
            return await self.post(endpoint, path, body, READ_TIMEOUT_S)
        except _InterruptedError:
            return await self.post(endpoint, path, body, READ_TIMEOUT_S)

    async def swap(
        self,
        key: str,
        expected: str | None,
        value: str,
        also: Mapping[str, str | None] | None = None,
    ) -> bool:
        """Store `value` if the key holds `expected`, or is missing for None. Raises EtcdError.

        The keys and values of `also` are stored with it, or not at all. None deletes a key.
        """
        compare = {"key": _encoded(key), "result": "EQUAL"}
        if expected is None:
            compare |= {"target": "CREATE", "create_revision": "0"}
        else:
            compare |= {"target": "VALUE", "value": _encoded(expected)}
        return await self._transact([compare], {key: value, **(also or {})})

    async def put(self, values: Mapping[str, str]) -> None:
        """Store these keys together. Raises EtcdError."""
        await self._transact([], values)

    async def _transact(
        self, compare: list[dict[str, str]], values: Mapping[str, str | None]
    ) -> bool:
        puts = [
            {"request_delete_range": {"key": _encoded(key)}}
            if value is None
            else {"request_put": {"key": _encoded(key), "value": _encoded(value)}}
            for key, value in values.items()
        ]
        endpoint, body = self._endpoints[0], {"compare": compare, "success": puts}
        match await self.post(endpoint, "/v3/kv/txn", body, SWAP_TIMEOUT_S):
            case {"header": {"cluster_id": cluster_id}} if not self.has_majority(cluster_id):
                raise EtcdError(f"{endpoint}: {_MINORITY}")
            case {"succeeded": True, "responses": [{"response_put": dict()}, *_]}:
                return True
            case answer if answer.get("succeeded", False) is False:  # the gateway omits false
                return False
        raise EtcdError(f"{endpoint}: its answer does not fit the question")

    async def post(
        self, endpoint: str, path: str, body: dict[str, Any], timeout_s: float
    ) -> dict[str, Any]:
        """Send one request to one voter, and return its answer. Raises EtcdError.

        If the voter asks for a login, log in and send the request again, within the same timeout.
        """
        async with self._deadline(endpoint, timeout_s):
            token = self._tokens.get(endpoint, "")
            try:
                return await self._post(endpoint, path, body, token)
            except _NoLoginError:
                if self._login is None:
                    raise
            if self._tokens.get(endpoint, "") in (token, ""):
                await self._log_in(endpoint, self._login)
            return await self._post(endpoint, path, body, self._tokens.get(endpoint, ""))

    async def get(self, endpoint: str, path: str, timeout_s: float) -> str:
        """Return one of a voter's pages that need no login, or its start. Raises EtcdError."""
        async with self._deadline(endpoint, timeout_s):
            status, data = await self._exchange("GET", endpoint, path, PAGE_BYTES_MAX)
        if status != 200:
            raise causes.plain_refusal(endpoint, status, data)
        return data.decode(_ENCODING)

    @contextlib.asynccontextmanager
    async def _deadline(self, endpoint: str, timeout_s: float) -> AsyncIterator[None]:
        timeout_s = max(timeout_s, self.patience_s)
        try:
            async with asyncio.timeout(timeout_s):
                yield
        except TimeoutError:
            raise EtcdError(f"{endpoint}: no answer in {timeout_s:g} s") from None

    async def _log_in(self, endpoint: str, login: Login) -> None:
        """Get a new token. All requests to a voter share one login, which outlives them."""
        if endpoint not in self._logins or self._logins[endpoint].done():
            refusal, until_s = self._refused.get(endpoint, (None, 0.0))
            if refusal is not None and time.monotonic() < until_s:
                raise EtcdError(str(refusal), refusal.remedy)
            self._logins[endpoint] = asyncio.create_task(self._fetch_token(endpoint, login))
        if (error := await asyncio.shield(self._logins[endpoint])) is not None:
            raise EtcdError(str(error), error.remedy)

    async def _fetch_token(self, endpoint: str, login: Login) -> EtcdError | None:
        body = {"name": login.user, "password": login.password}
        self._tokens.pop(endpoint, None)
        try:
            async with self._deadline(endpoint, SWAP_TIMEOUT_S):
                token = (await self._post(endpoint, _LOGIN_PATH, body, "")).get("token")
        except EtcdError as error:
            if error.remedy and login is self._login:
                self._refused[endpoint] = error, time.monotonic() + LOGIN_PAUSE_S
            return None if "authentication is not enabled" in str(error) else error
        if not isinstance(token, str) or not _TOKEN.fullmatch(token):
            return EtcdError(f"{endpoint}: its answer does not fit the question")
        self._tokens[endpoint] = token
        return None

    async def _post(
        self, endpoint: str, path: str, body: dict[str, Any], token: str
    ) -> dict[str, Any]:
        headers = {"Authorization": token} if token else {}
        bytes_max = RANGE_BYTES_MAX if "range_end" in body else ANSWER_BYTES_MAX
        bytes_max *= max(1, len(body.get("success", ())))
        status, data = await self._exchange(
            "POST", endpoint, path, bytes_max, json=body, headers=headers
        )
        try:
            answer = json.loads(data) if len(data) <= bytes_max else None
        except (ValueError, RecursionError):
            answer = None
        match answer:
            case {"header": {"cluster_id": str(cluster_id)} as header} if status == 200:
                self._cluster_ids[endpoint] = cluster_id
                self._revision = number_in(header, "revision") or self._revision
                return cast(dict[str, Any], answer)
            case {"message": "etcdserver: leader changed"}:
                raise _InterruptedError(f"{endpoint}: the leader changed")
            # Another server's message may echo the password or the token.
            case {"message": str(message)} if _ETCDS_OWN.match(message) or not (
                token or path == _LOGIN_PATH
            ):
                error = causes.refusal(endpoint, path, message, self._revision)
                error.remedy = self.with_access(error.remedy)
                if causes.NEEDS_LOGIN.search(message):
                    raise _NoLoginError(str(error), error.remedy)
                raise error
        raise causes.plain_refusal(endpoint, status, data)

    async def _exchange(
        self, method: str, endpoint: str, path: str, bytes_max: int, **options: Any
    ) -> tuple[int, bytes]:
        """Return the HTTP status and the body. A body is cut off only after `bytes_max`."""
        if self._session.closed:
            raise EtcdError(f"{endpoint}: this repld is stopping")
        data = bytearray()
        try:
            async with self._session.request(
                method, endpoint + path, allow_redirects=False, ssl=self._context or True, **options
            ) as response:
                while len(data) <= bytes_max and (more := await response.content.readany()):
                    data += more
        except (aiohttp.ClientError, OSError) as error:
            raise _failure(endpoint, error) from None
        return response.status, bytes(data)


def _value_in(answer: Any, key: str, endpoint: str) -> str | None:
    """Return the value in the answer to a read of one key, or None. Raises EtcdError."""
    match answer:
        case {"kvs": [{"key": found} as pair]} if found == _encoded(key):
            with contextlib.suppress(ValueError, TypeError):
                return _decoded(pair.get("value", ""))
        case dict() if answer.get("kvs") is None and "count" not in answer:
            return None
    raise EtcdError(f"{endpoint}: its answer does not fit the question")


def number_in(fields: dict[str, Any], name: str) -> int | None:
    """Return a 64-bit number, which the gateway sends as text. None if it is missing or invalid."""
    text = fields.get(name)
    is_valid = isinstance(text, str) and _DECIMAL.fullmatch(text) and not int(text) >> 64
    return int(fields[name]) if is_valid else None


def _encoded(text: str) -> str:
    return base64.b64encode(text.encode(_ENCODING)).decode()


def _decoded(text: str) -> str:
    return base64.b64decode(text, validate=True).decode(_ENCODING)


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the TLS context for the voters. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(files.authority)
    context.load_cert_chain(files.certificate, files.key)
    return context


def _failure(endpoint: str, error: Exception) -> EtcdError:
    """Name the cause of a request that got no HTTP response."""
    cause: BaseException = error
    while cause.__cause__ is not None:
        cause = cause.__cause__
    remedy = ""
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason = f"this node rejects its certificate: {cause.verify_message.rstrip('.')}"
        remedy = causes.CERTIFICATES_REMEDY
    elif isinstance(cause, ssl.SSLError) and "ALERT" in str(cause.reason):
        reason = f"it rejects this node's certificate or TLS version ({cause.reason})"
        remedy = causes.CERTIFICATES_REMEDY
    elif isinstance(cause, ssl.SSLError):
        reason = f"TLS fails ({cause.reason}); does it use http?"
    elif isinstance(error, aiohttp.ClientConnectorError):
        number = error.errno or 0
        reason = os.strerror(number).lower() if number > 0 else str(error.strerror or _CLOSED)
    elif isinstance(error, aiohttp.ClientConnectionError):
        return _InterruptedError(f"{endpoint}: {_CLOSED}")
    else:
        reason = "the answer is not HTTP, or is incomplete"
    return EtcdError(f"{endpoint}: {one_line(reason[:160])}", remedy)
