"""The hook runs a real program for selected events, and survives one that fails or hangs."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from repl.config.monitoring import HookSettings
from repl.node.http.event_ring import EventRing
from repl.node.supervisor.monitoring import hook as hook_module
from repl.node.supervisor.monitoring.hook import VALUE_CHARACTERS_MAX, Hook

NOTE = 'echo "$REPL_EVENT" >>"$0/noted"'


class Rig:
    """A hook that runs a shell script, in which `$0` is the folder."""

    def __init__(self, folder, script, **settings):
        self.folder, self.emitted = folder, []
        settings = {"command": ("/bin/sh", "-c", script, str(folder)), **settings}
        node = SimpleNamespace(name="alpha", control=str(folder / "repld.sock"))
        self.config = SimpleNamespace(node=node, hook=HookSettings(**settings))
        self.hook = Hook(self.config, self._emit)
        self.ring = EventRing(keep=self.hook.on_event)

    def _emit(self, code, text, **fields):
        self.emitted.append((code, text))
        self.ring.add(code, "warning", text, fields)

    def run(self, *events):
        """Add events, each a code and a severity, and wait until the hook is idle."""

        async def scenario():
            for code, severity, *more in events:
                self.ring.add(code, severity, *(more or ("", {})), volume="r0")
            await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

        asyncio.run(scenario())
        noted = self.folder / "noted"
        return noted.read_text().splitlines() if noted.exists() else []


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ["B", "C"]),
        ({"severity": "info"}, ["A", "B", "C"]),
        ({"severity": "error", "events": ("A",)}, ["A", "C"]),
        ({"severity": "none", "events": ("B",)}, ["B"]),
    ],
)
def test_selected_events_are_run_in_their_order(tmp_path, settings, expected):
    rig = Rig(tmp_path, NOTE, **settings)
    assert rig.run(("A", "info"), ("B", "warning"), ("C", "error")) == expected
    assert rig.hook.status()["succeeded"] == len(expected)


def test_values_arrive_in_the_environment_as_they_are(tmp_path):
    text = f"$(touch {tmp_path}/ran) `id` '\" $HOME %n; é"
    fields = {"peer": "a\nb\0", "odd-key=": [1, text], "long": "é" * 200_000}
    lines = Rig(tmp_path, 'env >"$0/noted"').run(("A", "error", text, fields))
    found = dict(line.split("=", 1) for line in lines if line.startswith("REPL_"))
    assert (found["REPL_TEXT"], found["REPL_FIELD_PEER"]) == (text, r"a\nb\x00")
    assert json.loads(found["REPL_FIELD_ODD_KEY_"]) == [1, text]
    assert len(found["REPL_FIELD_LONG"]) == VALUE_CHARACTERS_MAX
    names = ("NODE", "VOLUME", "SEVERITY", "NUMBER")
    assert [found[f"REPL_{name}"] for name in names] == ["alpha", "r0", "error", "1"]
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("script", "settings", "outcome", "named"),
    [
        ("echo no mail >&2; exit 3", {}, "failed", "no mail"),
        ("kill -9 $$", {}, "failed", "/bin/sh"),
        ("", {"command": ("/no/such/program",)}, "failed", "/no/such/program"),
        ("exec sleep 600", {"timeout_s": 0.1}, "timed_out", "0.1 s"),
    ],
)
def test_failure_is_reported_and_does_not_run_the_hook_again(
    tmp_path, script, settings, outcome, named
):
    rig = Rig(tmp_path, script, **settings)
    rig.run(("A", "error"), ("B", "error"))
    assert [(code, named in text) for code, text in rig.emitted] == [("HOOK_FAILED", True)] * 2
    assert rig.hook.status()[outcome] == 2


def test_full_queue_drops_the_oldest_of_the_least_severe(tmp_path, monkeypatch):
    monkeypatch.setattr(hook_module, "WAITING_MAX", 3)
    rig = Rig(tmp_path, NOTE)
    assert rig.run(("A", "error"), *((code, "warning") for code in "BCDEF")) == ["A", "E", "F"]
    assert [code for code, _ in rig.emitted] == ["HOOK_OVERLOADED"]
    assert rig.hook.status()["dropped"] == 3


def test_close_ends_a_hook_that_hangs_and_its_children(tmp_path, monkeypatch):
    monkeypatch.setattr(hook_module, "CLOSE_TIMEOUT_S", 0)
    rig = Rig(tmp_path, 'sleep 600 & echo $! >"$0/new"; mv "$0/new" "$0/child"; wait')

    def is_running(pid):
        try:
            return b"sleep" in Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError:
            return False

    async def scenario():
        rig.ring.add("A", "error", "", {})
        async with asyncio.timeout(30):
            child = tmp_path / "child"
            while not (child.exists() and is_running(int(child.read_text()))):
                await asyncio.sleep(0.01)
            await rig.hook.close()
            while is_running(int(child.read_text())):
                await asyncio.sleep(0.01)

    asyncio.run(scenario())
