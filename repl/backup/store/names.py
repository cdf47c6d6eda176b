"""The names of chunks: a keyed hash, and the number of the copy."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

DIGEST_BYTES: Final = 32
NAME_BYTES: Final = DIGEST_BYTES + 2
#: Stands for a chunk or a page of zeroes, which is not stored.
ZEROES: Final = bytes(NAME_BYTES)
_KEY: Final = re.compile(r"\w+/([0-9a-f]{2})/(\1[0-9a-f]{66})")


def copies(digest: bytes) -> Iterator[bytes]:
    """Yield the names that a chunk may have, in the order of preference."""
    return (digest + number.to_bytes(2, "big") for number in range(1 << 16))


def split(names: bytes) -> list[bytes]:
    return [names[at : at + NAME_BYTES] for at in range(0, len(names), NAME_BYTES)]


def stored(names: Iterable[bytes]) -> list[bytes]:
    """Return the names that stand for objects, each once."""
    return [name for name in dict.fromkeys(names) if name != ZEROES]


def key_of(folder: str, name: bytes) -> str:
    return f"{folder}/{name[:1].hex()}/{name.hex()}"


def in_keys(keys: Iterable[str]) -> Iterator[bytes]:
    """Yield the name in each object key. A key of another form is not ours, and is passed over."""
    return (bytes.fromhex(match[2]) for key in keys if (match := _KEY.fullmatch(key)))


class NameSet:
    """A set that takes about 50 bytes for a name, less than half of what `set` takes."""

    def __init__(self, names: Iterable[bytes] = ()) -> None:
        self._buckets: dict[bytes, bytes] = {}
        self.update(names)

    def __bool__(self) -> bool:
        return bool(self._buckets)

    def __contains__(self, name: bytes) -> bool:
        # A match across two names is as unlikely as a collision of the hash.
        return name in self._buckets.get(name[:2], b"")

    def update(self, names: Iterable[bytes]) -> None:
        for name in names:
            if name not in (bucket := self._buckets.get(name[:2], b"")):
                self._buckets[name[:2]] = bucket + name
