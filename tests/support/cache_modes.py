"""A fixture that runs a module's tests of real daemons in both cache modes.

Import `cache_mode` into the module. The mode that is not the default is a slow test.
`default_cache_only` and `in_modes` spare a test the runs that would show nothing new.
"""

from __future__ import annotations

import dataclasses

import pytest

from repl.config.settings import VolumeSettings

(DEFAULT,) = (each.default for each in dataclasses.fields(VolumeSettings) if each.name == "cache")


@pytest.fixture(
    autouse=True,
    params=[
        pytest.param(mode, marks=() if mode == DEFAULT else pytest.mark.slow)
        for mode in ("direct", "writeback")
    ],
)
def cache_mode(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The `cache` of each volume whose configuration is written from now on."""
    monkeypatch.setenv("REPL_TEST_CACHE", request.param)
    return str(request.param)


#: For a test whose subject does not depend on the cache.
default_cache_only = pytest.mark.parametrize("cache_mode", [DEFAULT], indirect=True)


def in_modes(name: str, *rows: object) -> pytest.MarkDecorator:
    """Run a test once for each row: a cache mode, and a value of the parameter `name`."""
    return pytest.mark.parametrize(("cache_mode", name), rows, indirect=["cache_mode"])
