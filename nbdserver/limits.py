"""The server's limits, each with its name, default, valid range and description.

The limits form one flat set, so that the command line, configuration files and the documentation
use the same names. A name's suffix is its unit: `_s` for seconds and `_bytes` for bytes. Any other
name is a count. A time of 0 disables a limit only where its description says so. This module
defines the limits but does not enforce them.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from nbdserver.protocol import PAYLOAD_BYTES_MAX

_UNITS: Final = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}


class LimitInvalid(ValueError):
    """An unknown limit or an invalid value. The message is a sentence for the user."""


def _limit(default: float, low: float, high: float, text: str) -> Any:
    return dataclasses.field(default=default, metadata={"low": low, "high": high, "text": text})


@dataclass(frozen=True, slots=True)
class Limits:
    """Per-client and server-wide limits. Raises LimitInvalid for a value out of range."""

    # All clients of a server.
    clients: int = _limit(256, 1, 65536, "clients in the transmission phase at once")
    handshakes: int = _limit(128, 1, 65536, "clients in the handshake at once")
    held: int = _limit(256, 1, 65536, "clients waiting for their export to become available")
    total_bytes: int = _limit(
        256 << 20, 64 << 20, 1 << 40, "memory for payloads, reads and unsent replies of all clients"
    )
    tls_proxies: int = _limit(2, 1, 64, "TLS proxy processes, which share the TLS clients")
    # One client's handshake.
    handshake_deadline_s: float = _limit(
        10.0, 0.05, 3600, "time for a handshake, not counting waits for the export"
    )
    options: int = _limit(1000, 8, 1_000_000, "options in one handshake")
    option_bytes: int = _limit(64 << 10, 8 << 10, 16 << 20, "length of one option's data")
    waiting_bytes: int = _limit(
        256 << 10, 512, 16 << 20, "data that a client may send while an option's reply is pending"
    )
    # One client in transmission.
    in_flight_requests: int = _limit(128, 1, 65536, "requests of one client in flight")
    in_flight_bytes: int = _limit(
        64 << 20, PAYLOAD_BYTES_MAX, 1 << 40, "payloads and reads of one client in flight"
    )
    unsent_bytes: int = _limit(
        16 << 20, 1, 1 << 40, "unsent replies of one client, above which reading from it pauses"
    )
    buffer_bytes: int = _limit(
        128 << 20, 2 * PAYLOAD_BYTES_MAX, 1 << 40, "receive buffers of one client"
    )
    spare_buffer_bytes: int = _limit(
        20 << 20, 0, 1 << 30, "unused receive buffers that one client keeps for reuse"
    )
    # Timeouts for one client.
    payload_stall_s: float = _limit(
        30.0,
        0.01,
        86400,
        "time that a large payload may stall; while other clients wait for memory, sending less "
        "than 1 MiB counts as a stall",
    )
    reply_stall_s: float = _limit(
        30.0, 0.01, 86400, "time for a client to read 1 MiB of replies while others wait for memory"
    )
    idle_s: float = _limit(
        0.0, 0, 30 * 86400, "time without a request until a client is closed; 0: never"
    )
    half_open_s: float = _limit(
        60.0, 0, 86400, "time without a TCP ACK until a client is closed; 0: kernel default"
    )
    leave_s: float = _limit(
        5.0,
        0.01,
        3600,
        "time for a closing client to read its replies, or for a silent one to answer a probe",
    )

    def __post_init__(self) -> None:
        for each in dataclasses.fields(self):
            check(each.name, getattr(self, each.name))


#: The limits that can be reached in the handshake, and those that can be reached in transmission.
#: Each has a counter of the same name.
IN_HANDSHAKE: Final = (
    *("clients", "handshakes", "held"),
    *("handshake_deadline_s", "options", "option_bytes", "waiting_bytes"),
)
IN_TRANSMISSION: Final = (
    *("total_bytes", "in_flight_requests", "in_flight_bytes", "unsent_bytes", "buffer_bytes"),
    *("payload_stall_s", "reply_stall_s", "idle_s", "half_open_s", "leave_s"),
)

_FIELDS: Final = {each.name: each for each in dataclasses.fields(Limits)}


def names() -> Iterable[str]:
    """Return the names of all limits, in the order in which they are documented."""
    return _FIELDS.keys()


def is_count(name: str) -> bool:
    """Return whether the limit is an integer (a count or bytes) rather than a time."""
    return not name.endswith("_s")


def text_of(name: str) -> str:
    """Return the limit's description, which is a sentence fragment."""
    text: str = _FIELDS[name].metadata["text"]
    return text


def check(name: str, value: float) -> None:
    """Raise LimitInvalid unless the limit `name` exists and `value` is within its range."""
    bounds = _known(name).metadata
    low, high = bounds["low"], bounds["high"]
    if not low <= value <= high:
        raise LimitInvalid(f"{name} must be {_shown(name, low)} to {_shown(name, high)}")


def parse(name: str, text: str) -> float:
    """Parse a value for the limit `name`, such as "16", "2.5" or "64MiB". Raises LimitInvalid."""
    _known(name)
    form, pattern = "a whole number", r"([0-9]+)()"
    if name.endswith("_bytes"):
        form, pattern = 'bytes, like "64MiB"', r"([0-9]+) *(KiB|MiB|GiB|)"
    elif not is_count(name):
        form, pattern = "seconds", r"([0-9]+(?:\.[0-9]+)?)()"
    found = re.fullmatch(pattern, text.strip(), re.ASCII)
    if found is None:
        raise LimitInvalid(f"{name} must be {form}, not {text!r}")
    number = int(found[1]) if is_count(name) else float(found[1])
    value = number * _UNITS[found[2]]
    check(name, value)
    return value


def make(values: Mapping[str, float]) -> Limits:
    """Build `Limits` from `values`, with defaults for the rest. Raises LimitInvalid."""
    for name in values:
        _known(name)
    return Limits(**values)  # type: ignore[arg-type]


def table() -> str:
    """Format all limits as a table with one line each: name, default and description."""
    default = Limits()
    rows = [(name, _shown(name, getattr(default, name)), text_of(name)) for name in _FIELDS]
    width = max(len(name) for name, _, _ in rows)
    return "\n".join(f"{name:{width}}  {value:>8}  {text}" for name, value, text in rows)


def _known(name: str) -> dataclasses.Field[Any]:
    found = _FIELDS.get(name)
    if found is None:
        raise LimitInvalid(f"unknown limit {name!r}; the limits are: {', '.join(_FIELDS)}")
    return found


def _shown(name: str, value: float) -> str:
    if not is_count(name):
        return f"{value:g} s"
    if name.endswith("_bytes"):
        for unit, size in reversed(_UNITS.items()):
            if value >= size and value % size == 0:
                return f"{value / size:g} {unit}".rstrip()
    return f"{value:g}" if value < 1e6 else str(int(value))
