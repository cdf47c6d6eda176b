"""Checks of a request's fields, and their translation. Each function raises CallFailed."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from grpc import StatusCode

from repl.attach.mount.filesystems import MAKERS
from repl.config import kinds
from repl.config.constants import NAME_PATTERN
from repl.csi.calls import CallFailed, failure_of, invalid
from repl.csi.protocol import Fields, Message, Mode
from repl.messages import pvc
from repl.messages.errors import ReplError

DEFAULT_BYTES: Final = 1 << 30
DEFAULT_FILESYSTEM: Final = "ext4"
#: mkfs.xfs refuses less.
XFS_BYTES_MIN: Final = 300 << 20
#: A longer name would make the path of a device's socket too long.
NAME_CHARACTERS_MAX: Final = 48
#: The settings that a StorageClass may have. None of them names a program, a path or a node.
PARAMETERS: Final = (
    *("preallocate", "cache", "spin", "lane", "wide_intents", "digests", "undo_size"),
    *("resync_rate_limit", "serve_after_outage_s", "snapshot_size", "snapshots.PERIOD"),
    *("backup.store", "backup.every", "backup.rate_limit", "backup.keep.PERIOD"),
    "backup.read_back_percent",
    *("resync_priority", "iops_limit", "bandwidth_limit", "read_check"),
    "replicas",
)
#: The one parameter that is no setting: `replctl create --allow-degraded`.
ALLOW_DEGRADED: Final = "allow_degraded"
#: The sidecars add such parameters.
_KUBERNETES_PREFIX: Final = "csi.storage.k8s.io/"
_PARAMETER: Final = re.compile("|".join(map(re.escape, PARAMETERS)).replace("PERIOD", "[a-z]+"))
_OUTSIDE: Final = re.compile(
    r"(^|,)\s*(u?helper|logdev|rtdev|journal_(path|dev)|verity\.|x-mount\.)", re.IGNORECASE
)
_TOKEN_PREFIX: Final = "after:"


def require(request: Message, *names: str) -> None:
    """Refuse a request that lacks one of these fields."""
    given = {field.name for field, _value in request.ListFields()}
    if missing := [name for name in names if name not in given]:
        raise invalid(f"The request lacks {', '.join(missing)}.")


@contextlib.contextmanager
def hiding(flags: Sequence[str]) -> Iterator[None]:
    """Keep the values of mount flags out of an error, because they may be secret."""
    try:
        yield
    except ReplError as error:
        failure = failure_of(error)
        text = str(failure)
        for name, value in re.findall(r"([^,=]+=)([^,]+)", ",".join(flags)):
            text = text.replace(name + value, f"{name}…")
        raise CallFailed(failure.status, text) from None


def own_name(name: str) -> str:
    """Return the name of the volume or snapshot that the orchestrator calls `name`."""
    if NAME_PATTERN.fullmatch(name) and len(name) <= NAME_CHARACTERS_MAX:
        return name
    return "csi-" + hashlib.sha256(name.encode()).hexdigest()[:32]


def path_in(request: Message, field: str) -> str:
    """Return a path as the table of mounts spells it. Its last part is not looked up."""
    path: str = getattr(request, field)
    folder, name = os.path.split(os.path.normpath(path))
    if not os.path.isabs(path) or "\0" in path or not name:
        raise invalid(f"{field} must be an absolute path below /, not {path!r}.")
    return os.path.join(os.path.realpath(folder), name)


def why_unsupported(capabilities: Sequence[Message]) -> str:
    """Return why a volume cannot be used in one of these ways; "" if it can."""
    for each in capabilities:
        if each.HasField("block") == each.HasField("mount") or not each.access_mode.mode:
            raise invalid("A volume capability needs an access mode, and either block or mount.")
        if each.access_mode.mode not in set(Mode):
            return "A volume has one node at a time. Use ReadWriteOnce or ReadWriteOncePod."
        if each.mount.fs_type not in ("", *MAKERS):
            return f"The filesystems are {' and '.join(MAKERS)}, not {each.mount.fs_type!r}."
        if _OUTSIDE.search(",".join(each.mount.mount_flags)):
            return "A mount option may name no program and no other device."
        if each.HasField("block") and each.access_mode.mode == Mode.READER_ONLY:
            return "A raw block device cannot be read-only."
    if len({each.mount.fs_type for each in capabilities} - {""}) > 1:
        return "A volume has one filesystem."
    return ""


def filesystem_for(capabilities: Sequence[Message]) -> str:
    """Return the filesystem that a new volume gets, or "" for a raw block device."""
    if why := why_unsupported(capabilities):
        raise invalid(why)
    if any(each.HasField("block") for each in capabilities):
        return ""
    return max(each.mount.fs_type for each in capabilities) or DEFAULT_FILESYSTEM


def settings_of(parameters: Mapping[str, str]) -> list[str]:
    """Return the parameters of a StorageClass as lines of `replctl set`."""
    own = without_kubernetes(parameters)
    # The provisioner puts this deprecated key into the capabilities, and passes it on as well.
    own = {key: value for key, value in own.items() if key.lower() != "fstype"}
    if own.pop(ALLOW_DEGRADED, "false") not in ("true", "false"):
        raise invalid(f'The parameter {ALLOW_DEGRADED} is "true" or "false".')
    if "replicas" in own and replicas_of(own) is None:
        raise invalid('The parameter replicas is "2" or "3".')
    for key, value in own.items():
        if not _PARAMETER.fullmatch(key):
            known = ", ".join([ALLOW_DEGRADED, *PARAMETERS])
            raise invalid(f"{key!r} is no parameter. They are: {known}.")
        # A line break would begin another setting.
        if not value or not value.isprintable():
            raise invalid(f"The parameter {key} needs a value of one line.")
    return [f"{key}={value}" for key, value in sorted(own.items())]


def replicas_of(parameters: Mapping[str, str]) -> int | None:
    """Return the number of replicas that a StorageClass asks for; None without a valid one."""
    return {"2": 2, "3": 3}.get(parameters.get("replicas", ""))


def pvc_of(request: Message, filesystem: str) -> str:
    """Return the claim that the provisioner names with `--extra-create-metadata`, or ""."""
    keys = (f"{_KUBERNETES_PREFIX}pvc/{each}" for each in ("namespace", "name"))
    text = "/".join(request.parameters.get(key, "") for key in keys)
    modes = {each.access_mode.mode for each in request.volume_capabilities}
    mode = pvc.ONE_POD if modes == {Mode.SINGLE_WRITER} else pvc.ONE_NODE
    return str(pvc.parse(f"{text},{filesystem or pvc.BLOCK},{mode}") or "")


def without_kubernetes(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters that an administrator has written."""
    return {k: v for k, v in parameters.items() if not k.startswith(_KUBERNETES_PREFIX)}


def size_in(wanted: Message, least_bytes: int, default_bytes: int = 0) -> int:
    """Return the smallest possible size of at least `least_bytes` in a capacity range."""
    required_bytes, limit_bytes = wanted.required_bytes, wanted.limit_bytes
    if min(required_bytes, limit_bytes) < 0 or 0 < limit_bytes < required_bytes:
        raise invalid("The capacity range is negative or empty.")
    most_bytes = min(limit_bytes or kinds.SIZE_BYTES_MAX, kinds.SIZE_BYTES_MAX)
    most_bytes -= most_bytes % kinds.BLOCK_BYTES
    size_bytes = required_bytes or min(default_bytes, most_bytes)
    size_bytes = max(size_bytes, least_bytes, kinds.SIZE_BYTES_MIN)
    size_bytes += -size_bytes % kinds.BLOCK_BYTES
    if size_bytes > most_bytes:
        text = f"The volume needs {size_bytes} bytes, and may have at most {most_bytes}."
        raise CallFailed(StatusCode.OUT_OF_RANGE, text)
    return int(size_bytes)


def page_of(entries: Mapping[str, Fields], request: Message) -> Fields:
    """Return the requested page of a list. A token names an id, so deletions shift nothing."""
    token: str = request.starting_token
    if request.max_entries < 0:
        raise invalid("max_entries is negative.")
    if token and not token.startswith(_TOKEN_PREFIX):
        raise CallFailed(StatusCode.ABORTED, "The token is not valid. List from the start.")
    left = sorted(each for each in entries if each > token.removeprefix(_TOKEN_PREFIX))
    shown = left[: request.max_entries or None]
    next_token = _TOKEN_PREFIX + shown[-1] if len(shown) < len(left) else ""
    return {"entries": [entries[each] for each in shown], "next_token": next_token}
