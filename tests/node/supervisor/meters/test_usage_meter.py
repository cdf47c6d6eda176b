"""The meter follows the volumes that change, and a disk that hangs affects only its own."""

import asyncio
import contextlib
import threading
from collections import Counter

import pytest

from repl.api.placeholders import unknown_volume
from repl.config.settings import VolumeSettings
from repl.disk.replica import footprint
from repl.node.supervisor.meters import usage_meter
from tests.node.daemon_parts import DEADLINE_S


class Scene:
    """The volumes `db` and `logs`, each on a disk of its own."""

    def __init__(self):
        volumes = [
            VolumeSettings(name=name, size_bytes=1 << 20, backing=f"/{name}/image", peers=())
            for name in ("db", "logs")
        ]
        self.meter = usage_meter.UsageMeter("alpha", "/state", lambda: volumes)
        self.backing_bytes = {"db": 1, "logs": 1}
        self.measurements = Counter()
        self.db_answers = threading.Event()
        self.db_answers.set()

    def measure(self, _state_dir, _node, _snapshot_dir, backings):
        (name,) = backings
        self.measurements[name] += 1
        if name == "db":
            self.db_answers.wait(DEADLINE_S)
        return {name: footprint.Footprint(self.backing_bytes[name], 20, 300, 4000, False)}

    def write(self, name):
        self.backing_bytes[name] += 1
        self.push_status(name)

    def push_status(self, name):
        nbd = {"requests": self.backing_bytes[name]}
        self.meter.on_status(unknown_volume(name, 1 << 20, ()) | {"nbd": nbd})

    async def wait_total(self, name, total_bytes):
        async with asyncio.timeout(DEADLINE_S):
            while (self.meter.usage_of(name) or {}).get("total_bytes") != total_bytes:
                await asyncio.sleep(0.001)


@pytest.fixture
def play(monkeypatch):
    monkeypatch.setattr(usage_meter, "PAUSE_S", 0.001)
    monkeypatch.setattr(usage_meter, "REFRESH_S", 3600)

    async def play(steps):
        scene = Scene()
        monkeypatch.setattr(footprint, "measure", scene.measure)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(scene.db_answers.set)
            stack.push_async_callback(scene.meter.close)
            scene.push_status("db")
            scene.meter.open()
            await scene.wait_total("db", 4321)
            await scene.wait_total("logs", 4321)
            await steps(scene)

    return lambda steps: asyncio.run(play(steps))


def test_only_a_volume_that_has_changed_is_measured_again(play):
    async def steps(scene):
        scene.push_status("db")
        scene.write("logs")
        await scene.wait_total("logs", 4322)
        assert scene.measurements == {"db": 1, "logs": 2}

    play(steps)


def test_a_change_that_no_status_shows_is_found_at_the_refresh(play, monkeypatch):
    monkeypatch.setattr(usage_meter, "REFRESH_S", 0.01)

    async def steps(scene):
        scene.backing_bytes["db"] = 5
        await scene.wait_total("db", 4325)

    play(steps)


def test_a_disk_that_hangs_is_unknown_and_holds_one_thread_until_it_returns(play, monkeypatch):
    async def steps(scene):
        monkeypatch.setattr(usage_meter, "ANSWER_TIMEOUT_S", 0.01)
        scene.db_answers.clear()
        scene.write("db")
        await scene.wait_total("db", None)
        scene.write("db")
        scene.write("logs")
        await scene.wait_total("logs", 4322)
        assert scene.measurements["db"] <= 2
        scene.db_answers.set()
        await scene.wait_total("db", 4323)

    play(steps)


def test_a_removed_volume_leaves_no_figures(play):
    async def steps(scene):
        scene.meter.forget("db")
        assert scene.meter.usage_of("db") is None

    play(steps)
