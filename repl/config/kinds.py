"""The kinds of values that configuration keys take: names, paths, addresses, sizes and so on."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Any

from nbdserver import limits as nbd_limits
from repl.config.addresses import Address, parse_address
from repl.config.constants import NAME_PATTERN, NAME_RULE, UNIX_PATH_BYTES_MAX
from repl.config.schema import KeyPosition, Kind, expect, shown
from repl.messages import units

ADDRESSES_PER_PEER_MAX = 4
SIZE_BYTES_MIN = 1 << 20
#: On a larger volume, one block of the dirty bitmap would not fit into a frame.
SIZE_BYTES_MAX = 64 << 40
BLOCK_BYTES = 4096
RATE_BYTES_PER_S_MAX = 1 << 60
IOPS_MAX = 10**9
#: A larger limit of space or of a count means the same, and would fit no frame or stored record.
LIMIT_MAX = 1 << 60
PEER_PORT, METRICS_PORT, NBD_PORT = 7790, 9790, 10809
_FLAG_WORDS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


def choice(*words: str, convert: Callable[[str], Any] = str) -> Kind:
    """Return the kind whose value is one of `words`."""

    def listed(quoted: list[str]) -> str:
        return f"{', '.join(quoted[:-1])} or {quoted[-1]}"

    def parse(value: Any, _place: KeyPosition) -> Any:
        word = value.strip().lower() if isinstance(value, str) else value
        if word not in words:
            raise ValueError(f"must be {listed([repr(w) for w in words])}, not {shown(value)}")
        return convert(word)

    return Kind(listed([f'`"{word}"`' for word in words]), parse)


def seconds(low_s: float, high_s: float, *, or_off: bool = False) -> Kind:
    """Return the kind whose value is a time from `low_s` to `high_s`, or with `or_off` also 0."""
    form = f"{low_s:.10g} to {high_s:.10g} seconds{', or 0' if or_off else ''}"

    def parse(value: Any, _place: KeyPosition) -> float:
        if isinstance(value, str):
            value = units.parse_duration("".join(value.split()))
        expect(value, (int, float), "a number")
        if not (low_s <= value <= high_s or (or_off and value == 0)):
            raise ValueError(f"must be {form}, not {value}")
        return float(value)

    return Kind(form, parse)


def nbd_limit(name: str) -> Kind:
    """Return the kind of the limit `name`. `nbdserver.limits` defines its form and its range."""

    def parse(value: Any, _place: KeyPosition) -> float:
        if type(value) not in (int, float, str):
            raise ValueError('must be a number, or text like "64MiB"')
        if isinstance(value, str) and name.endswith("_bytes"):
            value = units.parse_size(value)
        elif isinstance(value, str) and not nbd_limits.is_count(name):
            value = units.parse_duration("".join(value.split()))
        return nbd_limits.parse(name, str(value))

    if name.endswith("_bytes"):
        return Kind('bytes, or text like `"64MiB"`', parse)
    return Kind("a whole number" if nbd_limits.is_count(name) else "seconds", parse)


def _flag(value: Any, _place: KeyPosition) -> bool:
    if isinstance(value, str):
        value = _FLAG_WORDS.get(value.strip().lower(), value)
    expect(value, bool, "true or false")
    return bool(value)


def _text(value: Any) -> str:
    expect(value, str, "text in quotes")
    return str(value)


def _texts(value: Any, _place: KeyPosition) -> tuple[str, ...]:
    if isinstance(value, str):
        return (value,)
    expect(value, list, "a list")
    if not all(isinstance(item, str) for item in value):
        raise ValueError(f"must be a list that holds only text in quotes, not {shown(value)}")
    return tuple(value)


def _name(value: Any, place: KeyPosition) -> str:
    name = _text(value)
    if not NAME_PATTERN.fullmatch(name):
        place.report(f"the name {name!r} is not usable; a name is {NAME_RULE}")
    return name


def _path(value: Any, place: KeyPosition) -> str:
    """Return an absolute path. A relative one is resolved against the main file's directory."""
    text = _text(value)
    if not text or "\0" in text:
        raise ValueError("must be a path, not empty and without NUL")
    path = os.fspath(place.contents.folder / text)
    if text != text.strip() or not text.isprintable() or text.startswith(("~", "$", "'", '"')):
        place.note(f"{shown(text)} is taken literally, as the path {path!r}")
    return path


def _paths(value: Any, place: KeyPosition) -> tuple[str, ...]:
    paths = tuple(os.path.normpath(_path(text, place)) for text in _texts(value, place))
    if not paths or len(set(paths)) < len(paths):
        raise ValueError("must be a path, or a list of different paths")
    return paths


def _socket_path(value: Any, place: KeyPosition) -> str:
    path = _path(value, place)
    if (length := len(os.fsencode(path))) > UNIX_PATH_BYTES_MAX:
        place.report(
            f"{path} has {length} bytes; "
            f"the path of a Unix socket has {UNIX_PATH_BYTES_MAX} at most"
        )
    return path


def address(default_port: int | None) -> Kind:
    """Return the kind whose value is a TCP address."""

    def parse(value: Any, _place: KeyPosition) -> Address:
        if type(value) is int:
            raise ValueError(f'needs a host too, as in "127.0.0.1:{value}"')
        return parse_address(_text(value).strip(), default_port)

    return Kind(f"an address{f'; port {default_port} by default' if default_port else ''}", parse)


def _addresses(value: Any, place: KeyPosition) -> tuple[Address, ...]:
    texts = _texts(value, place)
    if not 1 <= len(texts) <= ADDRESSES_PER_PEER_MAX:
        place.report(f"must hold 1 to {ADDRESSES_PER_PEER_MAX} addresses, not {len(texts)}")
    found = []
    for text in texts:
        try:
            found.append(parse_address(text.strip(), PEER_PORT))
        except ValueError as problem:
            place.report(str(problem))
    return tuple(found)


def _fingerprints(value: Any, place: KeyPosition) -> str:
    """Return the fingerprints in lower case without colons, joined by commas."""
    plain = [text.strip().replace(":", "").lower() for text in _texts(value, place)]
    if plain != [""] and not (plain and all(re.fullmatch(r"[0-9a-f]{64}", p) for p in plain)):
        place.report("must be a SHA-256 of 64 hexadecimal digits; replctl tls show")
    return ",".join(plain)


def _group(value: Any, _place: KeyPosition) -> str:
    group = str(value) if type(value) is int else _text(value).strip()
    if not group or not group.isprintable():
        raise ValueError("must be the name or the number of a group")
    return group


def volume_size(value: Any) -> tuple[int, str]:
    """Return a volume's size in whole blocks, and a note if that is less than `value`.

    `value` is text or a number of bytes. Raises ValueError with a message for the user.
    """
    size = units.parse_size(value) if isinstance(value, str) else value
    if type(size) is not int:
        raise ValueError('must be text like "10GiB" or a whole number of bytes')
    if not SIZE_BYTES_MIN <= size <= SIZE_BYTES_MAX:
        hint = "; a number without a unit counts bytes" if str(value).isdigit() else ""
        raise ValueError(f"must be 1MiB to 64TiB, not {size} bytes{hint}")
    rounded = size - size % BLOCK_BYTES
    if rounded == size:
        return size, ""
    return rounded, (
        f"{shown(value)} is rounded down to {rounded} bytes ({units.format_size(rounded)}), "
        f"a multiple of {BLOCK_BYTES}"
    )


def _size(value: Any, place: KeyPosition) -> int:
    size_bytes, note = volume_size(value)
    if note:
        place.note(note)
    return size_bytes


def _space(value: Any, _place: KeyPosition) -> int:
    return min(units.parse_size(str(value)), LIMIT_MAX)


def rate(text: str) -> int:
    """Return a rate limit in bytes per second. Raises ValueError with a message for the user."""
    rate_bytes_per_s = units.parse_rate(text)
    if not 1 <= rate_bytes_per_s <= RATE_BYTES_PER_S_MAX:
        raise ValueError(f"must be 1 to 2**60 bytes per second, not {rate_bytes_per_s}")
    return rate_bytes_per_s


#: Other programs take 0 or "none" for that.
_FOR_NO_LIMIT = "for no limit, remove the key (with replctl set, give it an empty value)"


def _iops(value: Any, _place: KeyPosition) -> int:
    if isinstance(value, str) and re.fullmatch(r"[0-9]{1,12}", value.strip()):
        value = int(value)
    if type(value) is not int or not 1 <= value <= IOPS_MAX:
        raise ValueError(
            f"must be a whole number of requests per second from 1 to {IOPS_MAX}, "
            f"not {shown(value)}; {_FOR_NO_LIMIT}"
        )
    return value


def _bandwidth(value: Any, _place: KeyPosition) -> int:
    try:
        return rate(str(value))
    except ValueError as problem:
        raise ValueError(f"{problem}; {_FOR_NO_LIMIT}") from None


FLAG = Kind("`true` or `false`", _flag)
NAME = Kind("a name", _name)
NAMES = Kind("a list of names", _texts, placeholder=())
PATH = Kind("a path", _path)
PATHS = Kind("a path, or a list of paths", _paths)
SOCKET_PATH = Kind(f"a path of at most {UNIX_PATH_BYTES_MAX} bytes", _socket_path)
GROUP = Kind("a group's name or number", _group)
ADDRESS = address(None)
#: One address of a peer, read into a field that holds several.
ONLY_ADDRESS = Kind(address(PEER_PORT).form, _addresses)
ADDRESSES = Kind(f"a list of 1 to {ADDRESSES_PER_PEER_MAX} addresses", _addresses)
FINGERPRINT = Kind("64 hexadecimal digits, with or without colons; or a list", _fingerprints)
#: An amount of space, which may be 0.
SPACE = Kind('bytes, or text like `"4G"`', _space)
SIZE = Kind('bytes, or text like `"10G"` or `"10GiB"`', _size, placeholder=0)
RATE = Kind('text like `"100MB/s"` or `"200M"`', lambda value, _place: rate(_text(value)))
IOPS = Kind("a whole number, at least 1", _iops)
BANDWIDTH = Kind(RATE.form, _bandwidth)
