"""Fixtures for tests of libnbd's binding. They also load in another Debian release's Python."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.interop.targets import Target
from tests.support import libnbd

Connect = Callable[..., Any]


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Connects libnbd handles; they are gone after the test."""
    handles: list[Any] = []

    def connected(uri: str, **settings: Any) -> Any:
        """A handle that checks nothing by itself, so that the server's own checks are seen.

        Keyword arguments name setters of libnbd, called before connecting.
        """
        handle = libnbd.load().NBD()
        handle.set_strict_mode(0)
        # What the server says of names and block sizes is kept only if asked for.
        handle.set_full_info(True)
        # Certificates are named in the URI.
        handle.set_uri_allow_local_file(True)
        for name, value in settings.items():
            getattr(handle, name)(value)
        handle.connect_uri(uri)
        handles.append(handle)
        return handle

    yield connected
    for handle in handles:
        if handle.aio_is_ready():
            handle.shutdown()


@pytest.fixture
def blank(export: Target, connect: Connect) -> Target:
    """The export, all of it a hole."""
    handle = connect(export.uri())
    handle.trim(handle.get_size(), 0)
    handle.zero(handle.get_size(), 0)
    handle.flush()
    return export
