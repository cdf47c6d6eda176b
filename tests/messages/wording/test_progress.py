"""What a command says that it waits for."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Creation, Trial
from repl.cluster.catalogue.requests import effects
from tests.cluster.catalogue.test_waits import in_sync

START = ["unit:old", "unit:app", {"service": "mount:/srv/v"}]


@pytest.mark.parametrize(
    ("of_entry", "of_primary", "why"),
    [
        ({}, {"services": "starting", "changing_services": ("unit:app",)}, "it starts unit:app"),
        ({}, {"services": "stopping", "changing_services": ("unit:app",)}, "it stops unit:app"),
        ({}, {"services": "starting"}, "it starts the services of v"),
        (
            {"settings": {"start": START}, "trial": Trial(("unit:old",))},
            {"services": "running"},
            "it makes sure that unit:app, mount:/srv/v can run",
        ),
        (
            {"creation": Creation("ext4")},
            {"level": "degraded", "sentence": "no failover now"},
            "it creates the ext4 filesystem",
        ),
        ({"creation": Creation(source="r0@second")}, {}, "it copies r0@second"),
    ],
)
def test_wait_names_its_subject(of_entry, of_primary, why):
    scene = in_sync()
    scene.volume = replace(scene.volume, **of_entry)
    scene.states["a"] |= of_primary
    assert [each.why for each in effects.of_creation(scene.view, scene.volume)] == [why]


def test_request_prints_each_percentage_once(daemon, replctl, monkeypatch):
    monkeypatch.setattr("repl.cli.progress_line.PLAIN_INTERVAL_S", 0.0)
    monkeypatch.setattr("repl.cli.terminal.QUIET_S", 0.0)
    lag = {"node": "a", "why": "it copies r0@second", "is_stuck": False}
    waits = [{"done": False, "waiting": [lag | {"percent": each}]} for each in (None, 7, 7, 60)]
    entry = {"size_bytes": 1 << 30, "nodes": ["a", "b"], "primary": "a"}
    replies = [(200, each) for each in (*waits, {"done": True, "entry": entry})]
    daemon.on("POST", "/v1/cluster/create", *replies)
    assert replctl("create", "v", "--from", "r0@second").err.splitlines()[:-1] == [
        "v  a: it copies r0@second",
        "v  7 %   a: it copies r0@second",
        "v  60 %   a: it copies r0@second",
    ]
