"""The tables `[stores.NAME]` and `[volumes.NAME.backup]`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

from repl.config import kinds
from repl.config.schema import Kind, Place, setting

S3_URL: Final = re.compile(r"s3://([a-z0-9][a-z0-9.-]*)((?:/\w[\w.+=-]*)*)/?", re.ASCII)


def _url(value: Any, place: Place) -> str:
    """Return an S3 address or an absolute path. No problem quotes it: it may have a password."""
    if not isinstance(value, str):
        raise ValueError("must be text in quotes")
    if S3_URL.fullmatch(value):
        return value
    if re.search(r"^\s*s3:|://|:.*@", value, re.IGNORECASE) or not value.isprintable():
        raise ValueError(
            "must be a directory or s3://BUCKET/PREFIX; the server and the credentials belong in "
            "credentials_file"
        )
    return str(kinds.PATH.parse(value, place))


@dataclass(frozen=True, slots=True)
class StoreSettings:
    name: str
    url: str = setting(
        Kind("a path, or `s3://BUCKET/PREFIX`", _url),
        "Where the store is. For a schedule, a directory must be the same one on both nodes, such "
        "as an NFS mount, or exist on one node only. The daemon's user must be able to write it. "
        "Under `repld.service` it cannot lie in `/usr`, `/boot`, `/efi` or `/etc`.",
        example='url = "s3://bucket/prefix"',
    )
    key_file: str | None = setting(
        kinds.PATH,
        "The file with the store's key. `replctl backup init NAME` makes it. Copy it to the other "
        "node, and to a place away from both.",
        default=None,
        default_text="none, for a store made with `--no-key`",
    )
    credentials_file: str | None = setting(
        kinds.PATH,
        "For S3: a file with lines that set `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and if "
        "needed `AWS_ENDPOINT_URL`, `AWS_REGION` and `AWS_SESSION_TOKEN`.",
        default=None,
        default_text="the environment of the command, or of the daemon",
    )
