"""Parsing and comparison of the TCP addresses in a configuration.

All decisions are based on the text alone. Host names are never resolved.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True, slots=True)
class Address:
    """A TCP address; `host` is a name or an IP address without brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether this is a loopback address. The only host name that counts is "localhost"."""
        number = numeric_host(_canonical_host(self.host))
        return number is not None and number.is_loopback

    @property
    def is_wildcard(self) -> bool:
        """Whether listening here means listening on every address of the machine."""
        return _canonical_host(self.host) in ("0.0.0.0", "::")

    def _covers(self, other: Address) -> bool:
        """Return whether this is a wildcard that includes `other`. Only "::" includes IPv6."""
        return self.is_wildcard and (
            _canonical_host(self.host) == "::" or ":" not in _canonical_host(other.host)
        )

    def reaches(self, listener: Address) -> bool:
        """Return whether, judged by text alone, a connection to this address reaches `listener`."""
        if self.port != listener.port:
            return False
        if self.is_wildcard or (self.is_loopback and listener._covers(self)):
            return True
        return _canonical_host(self.host) == _canonical_host(listener.host)

    def collides(self, other: Address) -> bool:
        """Return whether one machine cannot listen on both."""
        same_host = _canonical_host(self.host) == _canonical_host(other.host)
        return self.port == other.port and (same_host or self._covers(other) or other._covers(self))


def parse_address(text: str, default_port: int | None = None) -> Address:
    """Parse "host:port" or "[v6]:port". Raises ValueError with a message for the user.

    With `default_port`, the port may be left out.
    """
    whole = text if default_port is None else _with_port(text, default_port)
    host, colon, port = whole.rpartition(":")
    form = f'{text!r} is not an address; write it as "HOST:PORT", or "[IPV6]:PORT"'
    if not colon or not re.fullmatch(r"[0-9]{1,5}", port, re.ASCII):
        raise ValueError(form)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        try:
            ipaddress.IPv6Address(host)
        except ValueError as failure:
            raise ValueError(form) from failure
    elif host == "*":
        host = "::"
    elif not re.fullmatch(r"\w[\w.-]{0,253}", host):
        raise ValueError(form)
    elif re.fullmatch(r"[0-9.]+", host):
        try:
            ipaddress.IPv4Address(host)
        except ValueError as failure:
            raise ValueError(form) from failure
    if not 1 <= int(port) <= 65535:
        raise ValueError(f"{text!r}: the port must be 1 to 65535")
    return Address(host, int(port))


def _with_port(text: str, port: int) -> str:
    if ":" not in text or text.endswith("]"):
        return f"{text}:{port}"
    # "fd00::2:7790" is an IPv6 address too, but its end may be meant as a port.
    if numeric_host(text) is not None and not re.search(r":[0-9]{4}$", text):
        return f"[{text}]:{port}"
    return text


def numeric_host(host: str) -> IpAddress | None:
    """Parse `host` as an IP address; return None for a name. IPv4-mapped addresses become IPv4."""
    try:
        number = ipaddress.ip_address(host)
    except ValueError:
        return None
    mapped = number.ipv4_mapped if isinstance(number, ipaddress.IPv6Address) else None
    return mapped or number


def _canonical_host(host: str) -> str:
    number = numeric_host(host)
    if number is not None:
        return str(number)
    name = host.lower().removesuffix(".")
    return "127.0.0.1" if name == "localhost" else name
