"""The tables `[stores.NAME]` and `[volumes.NAME.backup]`."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Any, Final

from repl.config import kinds
from repl.config.constants import NAME_PATTERN
from repl.config.schema import KeyPosition, Kind, did_you_mean, expect, setting
from repl.messages import units

S3_URL: Final = re.compile(r"s3://([a-z0-9][a-z0-9.-]*)((?:/\w[\w.+=-]*)*)/?", re.ASCII)
KEEP_RULES: Final = ("last", "hourly", "daily", "weekly", "monthly", "yearly")
EVERY_S_MAX: Final = 366 * 86400
#: That reads all data in 25 days.
READ_BACK_PERCENT: Final = 4


def _url(value: Any, place: KeyPosition) -> str:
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
        example='url = "s3://BUCKET/PREFIX"',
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
        "needed `AWS_ENDPOINT_URL`, `AWS_REGION`, `AWS_SESSION_TOKEN` and `AWS_CA_BUNDLE`.",
        default=None,
        default_text="the environment of the command, or of the daemon",
    )


def _every(value: Any, _place: KeyPosition) -> int:
    expect(value, str, 'text with a unit, such as "1h" or "1d"')
    every_s = units.parse_duration("".join(value.split()))
    if not value.strip()[-1].isalpha() or every_s % 1 or not 1 <= every_s <= EVERY_S_MAX:
        raise ValueError('must be whole seconds from "1s" to "366d", with a unit')
    return int(every_s)


def _keep(value: Any, place: KeyPosition) -> tuple[tuple[str, int], ...]:
    expect(value, dict, "a table such as { daily = 7, weekly = 4 }")
    for rule, count in value.items():
        if rule not in KEEP_RULES:
            hint = did_you_mean(rule, KEEP_RULES) or f"; the rules are {', '.join(KEEP_RULES)}"
            place.report(f"{rule!r} is not a rule{hint}")
        elif type(count) is not int or count < 0:
            place.report(f"{rule} must be a whole number, such as 7")
    counts = {rule: count for rule, count in value.items() if type(count) is int and count}
    return tuple(
        (rule, min(counts[rule], kinds.LIMIT_MAX)) for rule in KEEP_RULES if rule in counts
    )


def _percent(value: Any, _place: KeyPosition) -> float:
    if type(value) not in (int, float) or not 0 <= value <= 100:
        raise ValueError("must be a number from 0 to 100")
    return float(value)


def _store_name(value: Any, _place: KeyPosition) -> str:
    """Do not quote a wrong value, which may be an address with a password."""
    if not isinstance(value, str) or not NAME_PATTERN.fullmatch(value):
        raise ValueError("must be the NAME of a [stores.NAME] table")
    return value


@dataclass(frozen=True, slots=True)
class BackupSettings:
    store: str = setting(
        Kind("a name", _store_name),
        "The name of a `[stores.NAME]` table.",
        example='store = "STORE"',
    )
    every_s: int = setting(
        Kind('text like `"15m"`, `"6h"` or `"1d"`', _every, placeholder=1),
        "The period. Periods count from 1970 in UTC, so a daily backup begins at midnight UTC. "
        "If the store already has a backup from the current period, the schedule makes no "
        "further one. If you shorten it, the deletions that follow from `keep` [wait for a "
        "day](../operations/backup.md#change-the-retention).",
        name="every",
        example='every = "1h"',
    )
    keep: tuple[tuple[str, int], ...] = setting(
        Kind("a table such as `{ daily = 7, weekly = 4 }`", _keep),
        "The rules of `replctl backup prune`, which runs after each backup: `last`, `hourly`, "
        "`daily`, `weekly`, `monthly` and `yearly`. They apply to all backups on the volume's "
        "current [fork](../operations/backup.md#lines), including those made by hand. If you add "
        "the key, or change it to keep fewer backups, the deletions [wait for a "
        "day](../operations/backup.md#change-the-retention).",
        default=(),
        default_text="every backup is kept",
    )
    #: 0 for no limit.
    rate_bytes_per_s: int = setting(
        kinds.RATE,
        "The highest rate at which the volume is read.",
        name="rate_limit",
        default=0,
        default_text="no limit",
    )
    read_back_percent: float = setting(
        Kind("a number from 0 to 100", _percent),
        "The share of the backups' data that the schedule downloads and checks each day. With 0, "
        "it only checks that the data is listed.",
        default=READ_BACK_PERCENT,
    )


def store_warnings(store: StoreSettings) -> list[str]:
    """Return what would keep the daemon on this machine from using a store. It may block."""
    table = f"stores.{store.name}"
    paths = {"key_file": store.key_file, "credentials_file": store.credentials_file}
    found = []
    if store.url.startswith("/"):
        paths["url"] = store.url
        if os.path.realpath(store.url).split("/")[1] in ("usr", "boot", "efi", "etc"):
            found.append(f"{table}.url: repld.service cannot write to {store.url}")
    for key, path in paths.items():
        if path and not os.access(path, os.R_OK):
            found.append(f"{table}.{key}: {path} does not exist, or this user cannot read it")
    return found
