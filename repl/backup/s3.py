"""A store's objects in an S3 bucket, and the credentials for it."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from obstore import exceptions
from obstore.store import S3Store

from repl.backup.backend import full
from repl.config.backups import S3_URL
from repl.vocabulary.errors import PermissionRefused, ReplError, UsageError
from repl.vocabulary.sanitize import one_line

if TYPE_CHECKING:
    from obstore.store import RetryConfig, S3Config

#: For server errors, lost connections and timeouts.
RETRIES: Final[RetryConfig] = {
    "max_retries": 10,
    "retry_timeout": timedelta(minutes=3),
    "backoff": {"init_backoff": timedelta(seconds=0.2), "max_backoff": timedelta(seconds=15)},
}
REQUEST_TIMEOUT: Final = timedelta(minutes=2)
_NEEDED: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_SECRETS: Final = (*_NEEDED, "AWS_SESSION_TOKEN")
_VARIABLES: Final = (*_SECRETS, "AWS_ENDPOINT_URL", "AWS_REGION")
_ENDPOINT: Final = re.compile(
    r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w./-]*)?", re.ASCII
)
_FULL: Final = re.compile(r"Insufficient Storage|StorageFull|QuotaExceeded")
_DENIED: Final = re.compile(r"403 Forbidden|401 Unauthorized")
_FILE_BYTES_MAX: Final = 64 << 10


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
    return found


def _unusable(why: str) -> UsageError:
    return UsageError(
        "The credentials for S3 cannot be used.",
        why,
        f"set {' and '.join(_NEEDED)} in the environment, or in the file of --credentials-file",
        code="STORE_CREDENTIALS",
    )


def _config(credentials: Mapping[str, str]) -> S3Config:
    """Return the library's settings. Raises UsageError, which shows no value."""
    # Without credentials, the library would ask a cloud's metadata address for some.
    if lacking := [name for name in _NEEDED if not credentials.get(name)]:
        raise _unusable(f"no value is given for {' or '.join(lacking)}")
    for name, value in credentials.items():
        if not re.fullmatch(r"[\w-]*" if name == "AWS_REGION" else r"[ -~]*", value, re.ASCII):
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
        config = _config(credentials)
        self._secrets = [credentials[name] for name in _SECRETS if credentials.get(name)]
        with self._explained(), _without_aws_variables():
            self._store = S3Store(
                match[1],
                prefix=match[2].lstrip("/") or None,
                config=config,
                client_options={
                    "allow_http": config.get("endpoint", "").startswith("http:"),
                    "timeout": REQUEST_TIMEOUT,
                },
                retry_config=RETRIES,
            )

    def get(self, key: str) -> bytes | None:
        with self._explained(), contextlib.suppress(FileNotFoundError, exceptions.NotFoundError):
            return bytes(self._store.get(key).bytes())
        return None

    def has(self, key: str) -> bool:
        with self._explained(), contextlib.suppress(FileNotFoundError, exceptions.NotFoundError):
            self._store.head(key)
            return True
        return False

    def put(self, key: str, data: bytes) -> None:
        with self._explained():
            self._store.put(key, data, use_multipart=False)

    def create(self, key: str, data: bytes) -> bool:
        with self._explained(), contextlib.suppress(exceptions.AlreadyExistsError):
            self._store.put(key, data, mode="create", use_multipart=False)
            return True
        return False

    def delete(self, key: str) -> None:
        with self._explained(), contextlib.suppress(FileNotFoundError, exceptions.NotFoundError):
            self._store.delete(key)

    def keys(self, folder: str) -> Iterator[str]:
        with self._explained():
            for batch in self._store.list(folder or None, chunk_size=1000):
                yield from (each["path"] for each in batch)

    def sync(self) -> None:
        """Do nothing: a change is durable when the server has answered."""

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        """Convert the library's errors. They are not chained, as a server may quote credentials."""
        try:
            yield
        except (exceptions.BaseError, OSError, ValueError) as error:
            why = str(error).partition("\n\nDebug source")[0]
            for secret in sorted(self._secrets, key=len, reverse=True):
                why = why.replace(secret, "[hidden]")
            why = one_line(" ".join(why.split()))
            if _FULL.search(why):
                raise full(self.location, why) from None
            what = f"The store {self.location} cannot be used."
            denials = (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError)
            if isinstance(error, denials) or _DENIED.search(why):
                step = "check the credentials, their rights on the bucket, and this machine's clock"
                raise PermissionRefused(what, why, step, code="STORE_DENIED") from None
            step = "check AWS_ENDPOINT_URL, AWS_REGION and that the bucket exists, then try again"
            raise ReplError(what, why, step, code="STORE_FAILED") from None
