"""What a store needs of the place that keeps its objects."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from repl.messages.errors import ReplError
from repl.messages.steps import Step


class Backend(Protocol):
    """Objects by their keys. Each call sees every change that has returned, in any process.

    The methods may run in several threads. They retry what may pass, and then raise ReplError.
    """

    #: What names and opens the store in a command that an error advises.
    words: str

    @property
    def location(self) -> str: ...

    def get(self, key: str) -> bytes | None:
        """Return the object, or None if there is none."""
        ...

    def has(self, key: str) -> bool: ...

    def put(self, key: str, data: bytes) -> None:
        """Create or replace an object. A reader never sees a part of it."""
        ...

    def create(self, key: str, data: bytes) -> bool:
        """Put an object unless it exists. Return whether it was put."""
        ...

    def delete(self, key: str) -> None:
        """Delete an object if it exists."""
        ...

    def keys(self, folder: str) -> Iterator[str]:
        """Yield the keys below a folder, in any order. The folder "" is the whole store."""
        ...

    def sync(self) -> None:
        """Make durable each change so far, and what `has` and `keys` have found."""
        ...


def full(location: str, why: str) -> ReplError:
    return ReplError(
        f"The store {location} is full.",
        why,
        Step(
            "free some space in the store, or delete old backups",
            f"replctl backup prune {location} --help",
        ),
        code="STORE_FULL",
    )


def failed(location: str, why: str, step: str) -> ReplError:
    return ReplError(f"The store {location} cannot be used.", why, step, code="STORE_FAILED")
