"""A store's objects in an S3 bucket, and the credentials for it."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, TypeVar

from obstore import exceptions
from obstore.store import S3Store

from repl.backup.store.backend import failed
from repl.backup.store.s3_errors import Failure
from repl.config.backups import S3_URL
from repl.messages.errors import UsageError

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Config

#: The longest pause before each further attempt at a request. The library makes none itself: it
#: would repeat a 501 and a bad certificate, but not a reset DELETE or a 400 RequestTimeout.
PAUSES_S: Final = (0.1, 0.2, 0.4, 0.8, 1.5, 3.0, 6.0, 12.0)
#: A failure is final if it comes later than this after the first attempt began.
RETRY_S: Final = 180.0
REQUEST_TIMEOUT: Final = timedelta(minutes=2)
_NEEDED: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_SECRETS: Final = (*_NEEDED, "AWS_SESSION_TOKEN")
_BUNDLE: Final = "AWS_CA_BUNDLE"
_VARIABLES: Final = (*_SECRETS, "AWS_ENDPOINT_URL", "AWS_REGION", _BUNDLE)
_ENDPOINT: Final = re.compile(
    r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w./-]*)?", re.ASCII
)
_FILE_BYTES_MAX: Final = 64 << 10
_BUNDLE_BYTES_MAX: Final = 4 << 20
_LIBRARY_ERRORS: Final = (exceptions.BaseError, OSError, ValueError)
#: What a PUT carries, in the order of trial. Object Lock demands a checksum, but some providers
#: reject SHA-256. The library has no MD5, so that takes a client and a connection for each object.
_CHECKSUMS: Final = ("", "SHA256", "MD5")
_environment_lock: Final = threading.Lock()

Result = TypeVar("Result")


def read_credentials(file: Path | None) -> dict[str, str]:
    """Return the variables from a file of `NAME=VALUE` lines, or else from the environment."""
    if file is None:
        return {name: os.environ[name] for name in _VARIABLES if os.environ.get(name)}
    try:
        with open(file, encoding="utf-8-sig", errors="replace") as stream:
            lines = stream.read(_FILE_BYTES_MAX).splitlines()
    except OSError as error:
        raise _unusable(f"{file}: {error.strerror}") from error
    found = {}
    for number, line in enumerate(map(str.strip, lines), 1):
        if line and not line.startswith("#"):
            name, _, value = map(str.strip, line.removeprefix("export ").partition("="))
            if name not in _VARIABLES:
                raise _unusable(f"line {number} of {file} sets none of {', '.join(_VARIABLES)}")
            found[name] = re.split(r"\s+#", value)[0].strip("\"'")
    if found.get(_BUNDLE):
        found[_BUNDLE] = str(file.parent / found[_BUNDLE])
    return found


def _unusable(why: str, wanted: str = " and ".join(_NEEDED)) -> UsageError:
    return UsageError(
        "The credentials for S3 cannot be used.",
        why,
        f"set {wanted} in the environment, or in the file of --credentials-file",
        code="STORE_CREDENTIALS",
    )


def _config(credentials: Mapping[str, str]) -> S3Config:
    """Return the library's settings. Raises UsageError, which shows no value."""
    # Without credentials, the library would ask a cloud's metadata address for some.
    if lacking := [name for name in _NEEDED if not credentials.get(name)]:
        raise _unusable(f"no value is given for {' or '.join(lacking)}")
    for name, value in credentials.items():
        pattern = {"AWS_REGION": r"[\w-]*", _BUNDLE: r"[^\0-\x1f]*"}.get(name, r"[ -~]*")
        if not re.fullmatch(pattern, value, re.ASCII):
            raise _unusable(f"{name} has a character that it may not have")
    config: S3Config = {
        "access_key_id": credentials["AWS_ACCESS_KEY_ID"],
        "secret_access_key": credentials["AWS_SECRET_ACCESS_KEY"],
        "region": credentials.get("AWS_REGION") or "us-east-1",
        "disable_bulk_delete": True,
    }
    if token := credentials.get("AWS_SESSION_TOKEN"):
        config["session_token"] = token
    if endpoint := credentials.get("AWS_ENDPOINT_URL"):
        match = _ENDPOINT.fullmatch(endpoint)
        if not match or int((match[2] or ":0")[1:]) > 0xFFFF:
            raise _unusable("AWS_ENDPOINT_URL does not have the form https://HOST[:PORT]")
        config["endpoint"] = endpoint.rstrip("/")
    return config


def _authorities(path: str) -> bytes:
    """Return the certificates of a CA bundle. Raises UsageError."""
    wanted = f"{_BUNDLE} to a file with the CA's certificate in PEM,"
    try:
        with open(path, "rb") as file:
            bundle = file.read(_BUNDLE_BYTES_MAX)
    except OSError as error:
        raise _unusable(f"{_BUNDLE} names {path}: {error.strerror}", wanted) from error
    if b"-----BEGIN CERTIFICATE-----" not in bundle:
        raise _unusable(f"{_BUNDLE} names {path}, which has no certificate", wanted)
    return bundle


@contextlib.contextmanager
def _without_aws_variables() -> Iterator[None]:
    """Hide the variables that the library would mix into its settings, such as another endpoint."""
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("AWS_")}
    try:
        yield
    finally:
        os.environ.update(hidden)


class Bucket:
    """A `Backend`. Its first request starts threads, so a later fork cannot use any `Bucket`."""

    def __init__(self, location: str, credentials: Mapping[str, str]) -> None:
        if not (match := S3_URL.fullmatch(location)):
            # The text is not repeated, because it may have a password in it.
            raise UsageError(
                "The store's address is not valid.",
                "its form is s3://BUCKET/PREFIX, with letters, digits and any of . _ + = -",
                "give the server as AWS_ENDPOINT_URL, beside the credentials",
            )
        self.location = self.words = location
        self._name, self._prefix = match[1], match[2].lstrip("/") or None
        self._config = _config(credentials)
        self._options: ClientConfig = {
            "allow_http": self._config.get("endpoint", "").startswith("http:"),
            "timeout": REQUEST_TIMEOUT,
        }
        if path := credentials.get(_BUNDLE):
            self._options["root_certificate"] = _authorities(path)
        self._secrets = [credentials[name] for name in _SECRETS if credentials.get(name)]
        self._checksums: tuple[str, ...] = _CHECKSUMS
        self._sha256_store: S3Store | None = None
        with self._explained():
            self._store = self._request(lambda: self._client(self._config, self._options))

    def get(self, key: str) -> bytes | None:
        with self._explained(unless="NoSuchKey"):
            return self._request(lambda: bytes(self._store.get(key).bytes()))
        return None

    def has(self, key: str) -> bool:
        with self._explained(unless="NoSuchKey"):
            try:
                # Not a HEAD: only an error's body tells a missing bucket from a missing object.
                self._request(lambda: self._store.get(key, options={"range": (0, 1)}).bytes())
            except Failure as failure:
                if not failure.is_about_range:
                    raise
            return True
        return False

    def put(self, key: str, data: bytes) -> None:
        with self._explained():
            self._put(key, data, "overwrite")

    def create(self, key: str, data: bytes) -> bool:
        """Without conditional writes at the server, two calls at the same instant may both put."""
        # Some servers ignore the condition.
        if self.has(key):
            return False
        with self._explained():
            try:
                self._put(key, data, "create")
            except Failure as failure:
                if failure.status in (304, 412):
                    return False
                if failure.status != 501 and failure.code != "NotImplemented":
                    raise
                self._put(key, data, "overwrite")
        return True

    def delete(self, key: str) -> None:
        with self._explained(unless="NoSuchKey"):
            self._request(lambda: self._store.delete(key))

    def keys(self, folder: str) -> Iterator[str]:
        for key, size_bytes in self._listing(folder):
            # The library shows the marker of a folder "a/b/" as an empty object "a/b".
            if size_bytes or key.count("/") > 1 or self.has(key):
                yield key

    def sync(self) -> None:
        """Do nothing: a change is durable when the server has answered."""

    def _listing(self, folder: str) -> Iterator[tuple[str, int]]:
        """Yield each key with its size. After a failure, go on from the last key.

        The library takes a truncated page without a token for the last one. So the listing ends
        only when the server has nothing after its last key.
        """
        first, last, starts, retries = "", "", set[str](), _Retries()
        while True:
            starts.add(start := last)
            try:
                for batch in self._store.list(
                    folder or None, offset=start or None, chunk_size=1000
                ):
                    for each in batch:
                        # A folder's marker comes again, because `start` lacks its slash.
                        if (key := each["path"]) in (folder, start):
                            continue
                        if key == first:
                            why = "the server ignores start-after, so a listing may be incomplete"
                            raise failed(self.location, why, "use another server or kind of bucket")
                        first, last = first or key, key
                        yield key, each["size"]
            except _LIBRARY_ERRORS as error:
                if last != start:
                    retries = _Retries()
                with self._explained():
                    retries.wait(Failure(error, self._secrets))
            else:
                if last in starts:
                    return
                retries = _Retries()

    def _put(self, key: str, data: bytes, mode: Literal["create", "overwrite"]) -> None:
        """Put an object with the first checksum that the server accepts. Raises Failure."""
        checksums = self._checksums

        def send() -> None:
            self._writer(checksums[0], data).put(key, data, mode=mode, use_multipart=False)

        while True:
            try:
                return self._request(send)
            except Failure as failure:
                if not failure.is_about_checksum or len(checksums) == 1:
                    raise
            self._checksums = checksums = checksums[1:]

    def _writer(self, checksum: str, data: bytes) -> S3Store:
        if checksum == "MD5":
            digest = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest())
            headers = {"Content-MD5": digest}
            return self._client(self._config, {**self._options, "default_headers": headers})
        if not checksum:
            return self._store
        if self._sha256_store is None:
            config: S3Config = {**self._config, "checksum_algorithm": checksum}
            self._sha256_store = self._client(config, self._options)
        return self._sha256_store

    def _client(self, config: S3Config, options: ClientConfig) -> S3Store:
        with _environment_lock, _without_aws_variables():
            return S3Store(
                self._name,
                prefix=self._prefix,
                config=config,
                client_options=options,
                retry_config={"max_retries": 0},
            )

    def _request(self, send: Callable[[], Result]) -> Result:
        """Send a request, and again while its failure may pass. Raises Failure."""
        retries = _Retries()
        while True:
            try:
                return send()
            except _LIBRARY_ERRORS as error:
                retries.wait(Failure(error, self._secrets))

    @contextlib.contextmanager
    def _explained(self, unless: str | None = None) -> Iterator[None]:
        """Convert a Failure, or drop it if the server's code is `unless`."""
        try:
            yield
        except Failure as failure:
            if failure.code != unless:
                # The library's error is not chained, as a server may quote credentials.
                raise failure.explained(self.location) from None


class _Retries:
    """The attempts that one request has left."""

    def __init__(self) -> None:
        self._pauses_s = iter(PAUSES_S)
        self._end_s = time.monotonic() + RETRY_S

    def wait(self, failure: Failure) -> None:
        """Wait for the next attempt, or raise the failure if there is none."""
        pause_s = next(self._pauses_s, None)
        if pause_s is None or not failure.may_pass or time.monotonic() > self._end_s:
            raise failure from None
        time.sleep(pause_s * random.uniform(0.5, 1))
