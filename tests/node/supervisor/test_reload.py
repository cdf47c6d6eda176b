"""Reloads in a supervisor whose workers are fake, and as old as the last release."""

import asyncio
import os
import socket
import threading
from contextlib import asynccontextmanager

import pytest

from repl.api.commands import Reload
from repl.config.settings import load_config
from repl.messages.errors import ReplError
from repl.node.supervisor.reload import reading, reloader
from tests.node.daemon_parts import run, running, until
from tests.support.blocking_file import blocking
from tests.support.daemon import PORTS, Node, VolumeSpec


@pytest.fixture
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("r")
    node = Node("alpha", folder, (), peer=("beta", PORTS.take()), timeouts={"peer_timeout_s": 15})
    (folder / "conf.d").mkdir()
    (folder / "conf.d/limits.toml").write_text("[nbd.limits]\nclients = 150\n")
    node.write_config()
    return node


@asynccontextmanager
async def started(node):
    node.write_config()
    async with running(load_config(node.config_path)) as supervisor:
        yield supervisor


async def reload(supervisor, **fields):
    return await supervisor.reloader.reload(Reload(by="a test", **fields))


async def refusal(supervisor, **fields):
    with pytest.raises(ReplError) as caught:
        await reload(supervisor, **fields)
    return caught.value.code


async def greets(port):
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
    except ConnectionRefusedError:
        return False
    greeting = await reader.readexactly(8)
    writer.close()
    return greeting == b"NBDMAGIC"


@pytest.mark.covers("field/half-applied-configuration")
def test_a_refused_reload_changes_nothing_and_shows_until_one_succeeds(node, monkeypatch):
    monkeypatch.setattr(reading, "PAUSE_S", 0)
    main, limits, old_port = node.config_path, node.folder / "conf.d/limits.toml", node.nbd_port
    taken = socket.create_server(("127.0.0.1", taken_port := PORTS.take()))
    peers = f"127.0.0.1:{node.peer_port}"

    async def scenario():
        async with started(node) as supervisor:
            before = supervisor.reloader.config
            node.nbd_port = PORTS.take()
            good = node.config_text()
            volume = f'[volumes.r1]\nsize = "1MiB"\npeers = []\nbacking = "{node.folder}/no/r1"'
            for path, text, code in [
                (main, good + "[volumes.r1", "CONFIG_INVALID"),
                (main, good + "[volumes.r1]\nsize = 1", "CONFIG_INVALID"),
                (main, good + volume, "CONFIG_INVALID"),
                (main, None, "CONFIG_UNREADABLE"),
                (main, good + "[failover]\nfence_after_s = 9", "RELOAD_NEEDS_RESTART"),
                (main, good.replace(peers, f"127.0.0.1:{taken_port}"), "ADDRESS_IN_USE"),
                (limits, "", "CONFIG_INVALID"),
                (limits, "[nbd.limits]\nclients = 15", "CONFIG_INVALID"),
            ]:
                main.write_text(good)
                path.unlink() if text is None else path.write_text(text)
                last_failure = supervisor.last_status()["config"]["failure"]
                assert await refusal(supervisor, dry_run=True) == code, text
                assert supervisor.last_status()["config"]["failure"] == last_failure
                assert await refusal(supervisor) == code, text
                failure = supervisor.last_status()["config"]["failure"]
                assert failure["code"] == code and "replctl config check" not in failure["next"]
                assert supervisor.reloader.config is before
                assert await greets(old_port) and not await greets(node.nbd_port)
            with limits.open("w") as writer:
                print("[nbd.limits]\nheld = 7", file=writer, flush=True)
                assert await refusal(supervisor) == "CONFIG_INVALID"
            plan = await reload(supervisor, dry_run=True)
            assert len(plan["changes"]) == 3 and supervisor.reloader.config is before
            assert await reload(supervisor) == plan | {"dry_run": False}
            assert supervisor.last_status()["config"]["failure"] is None
            assert await greets(node.nbd_port) and not await greets(old_port)

    with taken:
        run(scenario)


def test_listeners_swap_ports_and_come_back_if_a_later_part_refuses(node):
    async def refuse(_config, _undo):
        if refusals:
            raise refusals.pop()

    refusals = [ReplError("no")]

    async def scenario():
        async with started(node) as supervisor:
            supervisor.reloader.subscribe(refuse)
            node.nbd_port, node.peer_port = node.peer_port, node.nbd_port
            node.write_config()
            assert await refusal(supervisor) == "UNEXPECTED"
            assert await greets(node.peer_port)
            await reload(supervisor)
            assert await greets(node.nbd_port)

    run(scenario)


def test_a_file_that_blocks_stalls_neither_the_status_nor_the_stop(node, monkeypatch):
    async def scenario():
        async with started(node) as supervisor:
            with blocking(node.config_path) as is_awaited:
                waiting = asyncio.ensure_future(refusal(supervisor))
                while not is_awaited():
                    await asyncio.sleep(0.01)
                assert (await supervisor.status())["node"] == "alpha" and not waiting.done()
                monkeypatch.setattr(reloader, "FILES_TIMEOUT_S", 0.05)
                await supervisor.stop()
                assert await waiting == "SHUTTING_DOWN"
                stuck = [each for each in threading.enumerate() if each.name.startswith("file")]
                assert stuck and all(each.daemon for each in stuck)
        async with started(node) as supervisor:
            with blocking(node.config_path):
                assert await refusal(supervisor) == "TIMED_OUT"
            monkeypatch.undo()
            await reload(supervisor)

    run(scenario)


def test_a_worker_of_an_older_release_is_sent_nothing_new_and_is_named(node):
    node.volumes = (VolumeSpec(),)

    async def scenario():
        async with started(node) as supervisor:
            worker = supervisor.workers["r0"]
            assert (await reload(supervisor))["pending"] == []
            node.timeouts = {"peer_timeout_s": 7}
            node.write_config()
            (waiting,) = (await reload(supervisor))["pending"]
            assert (waiting["volume"], waiting["effect"]) == ("r0", "volume-restart")
            assert worker.starts == 1
            os.kill(worker.pid, 9)
            await until(worker, lambda: worker.starts == 2 and worker.is_responsive)
            assert supervisor.last_status()["config"]["pending"] == []

    run(scenario)
