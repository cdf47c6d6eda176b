"""A fixture that runs a module's tests of real daemons in both cache modes.

Import `cache_mode` into the module. The mode that is not the default is a slow test.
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
