"""The sync of a local device ends in bounded time, and a failure becomes a warning."""

import asyncio
from types import SimpleNamespace

import pytest

from repl.node.supervisor.services import local_device

SERVING = {"serving": True, "frozen": False}


@pytest.mark.parametrize(
    ("script", "status", "timeout_s", "is_synced"),
    [
        ("true", SERVING, 60, True),
        ('test "$1" != --file-system', SERVING, 60, False),
        ('test "$1" = --file-system', SERVING, 60, False),
        ("exec sleep 600", SERVING, 0.1, False),
        ("true", SERVING | {"frozen": True}, 60, False),
        ("true", SERVING | {"serving": False}, 60, False),
    ],
    ids=["synced", "filesystem-fails", "device-fails", "hangs", "frozen", "not-served"],
)
def test_device_that_was_not_synced_gives_a_warning_and_an_event(
    monkeypatch, tmp_path, script, status, timeout_s, is_synced
):
    device, point, events = str(tmp_path / "device"), str(tmp_path / "mnt"), []
    attachment = {"device": device, "mount_points": [point]}
    monkeypatch.setattr(local_device, "attachment_of", lambda *_: attachment)
    monkeypatch.setattr(local_device, "_paths_to_sync", lambda _: ([point], [], [device]))
    monkeypatch.setattr(local_device, "_SYNC", ("sh", "-c", script, "sync"))
    monkeypatch.setattr(local_device, "SYNC_TIMEOUT_S", timeout_s)
    site = SimpleNamespace(
        run=tmp_path, volume="r0", node="alpha", emit=lambda code, *_, **__: events.append(code)
    )
    site.device = lambda: device
    warnings = asyncio.run(local_device.sync_device(site, status))
    assert [point in warning for warning in warnings] == ([] if is_synced else [True])
    assert events == ([] if is_synced else ["DEVICE_NOT_SYNCED"])
