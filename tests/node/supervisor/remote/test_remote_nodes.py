"""Calls between supervisors, through a real peer listener, to a callee that only takes notes."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import AsyncIterator, Awaitable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from repl.api.commands import Grow, Promote, Reload, SnapshotHold
from repl.api.declaration import Command
from repl.config.addresses import Address
from repl.config.cluster import ClusterSettings
from repl.config.settings import Config, PeerSettings
from repl.messages.errors import NoSuchThing, ReplError
from repl.node.caller import Caller
from repl.node.supervisor.listeners.peer_listener import PeerListener
from repl.node.supervisor.remote import remote_callers, remote_nodes
from repl.node.supervisor.remote.remote_callers import CallTls, RemoteCallers
from repl.node.supervisor.remote.remote_nodes import RemoteNodes
from repl.system.tls.files import TlsFiles
from tests.node.daemon_parts import configuration, run, with_node
from tests.support.certificates import make_certificates, make_client
from tests.support.daemon import PORTS, Node
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_2, released_tree


class Callee:
    """Alpha's supervisor. A command that needs its caller runs until that has left."""

    def __init__(self) -> None:
        self.commands: list[Command] = []
        self.began, self.abandoned = asyncio.Event(), asyncio.Event()

    async def status_here(self) -> Any:
        return {"node": "alpha", "padding": "x" * (2 << 20)}

    async def volume_here(self, name: str) -> Any:
        raise NoSuchThing(f"there is no volume {name}", "because", "replctl status")

    async def run_here(self, command: Command, name: str, caller_fd: int | None) -> Any:
        self.commands.append(command)
        self.began.set()
        if caller_fd is not None:
            while Caller(caller_fd, math.inf).is_waiting():
                await asyncio.sleep(0.01)
            self.abandoned.set()
        return {"name": name, **vars(command)}


def files_of(folder: Path, node: str) -> TlsFiles:
    return TlsFiles(f"{folder}/{node}.crt", f"{folder}/{node}.key", f"{folder}/ca.crt")


def alpha_in(folder: Path, *, tls: bool = True) -> Config:
    files = files_of(make_certificates(folder / "tls", "alpha", "beta", "gamma"), "alpha")
    return replace(configuration(folder, ()), cluster=ClusterSettings(), tls=files if tls else None)


def calling(alpha: Config, name: str = "beta", **changes: Any) -> RemoteNodes:
    assert alpha.node.listen is not None
    config = replace(
        with_node(alpha, name=name),
        peers={"alpha": PeerSettings("alpha", (alpha.node.listen,))},
        tls=alpha.tls and files_of(Path(alpha.tls.key).parent, name),
    )
    config = replace(config, **changes)
    return RemoteNodes(lambda: config, CallTls(lambda: config))


@contextlib.asynccontextmanager
async def serving(config: Config) -> AsyncIterator[Callee]:
    assert config.node.listen is not None
    callee = Callee()
    callers = RemoteCallers(callee, CallTls(lambda: config))
    listener = PeerListener(config, {}, callers)
    with socket.create_server(("127.0.0.1", config.node.listen.port)) as listening:
        listening.setblocking(False)
        task = asyncio.create_task(listener.serve(listening))
        try:
            yield callee
        finally:
            task.cancel()
            await asyncio.wait([task])
            await listener.close()
            await callers.close()


def test_call_of_a_clone_is_not_run_and_that_of_the_node_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    betas_address = Address("127.0.0.1", PORTS.take())
    alpha = replace(alpha_in(tmp_path), peers={"beta": PeerSettings("beta", (betas_address,))})
    beta = replace(alpha.node, name="beta", listen=betas_address)
    clone = replace(beta, listen=Address("127.0.0.77", betas_address.port))

    async def scenario() -> None:
        async with serving(alpha) as callee:
            await calling(alpha, node=beta).run("alpha", Reload(), "")
            monkeypatch.setattr(remote_nodes, "run_id", lambda: 7)  # another daemon
            with pytest.raises(ReplError) as refusal:
                await calling(alpha, node=clone).run("alpha", Reload(), "")
            assert "127.0.0.77" in refusal.value.why
            assert len(callee.commands) == 1

    run(scenario)


async def code_of(call: Awaitable[object]) -> str:
    with pytest.raises(ReplError) as failure:
        await call
    assert failure.value.why and failure.value.next_step
    return failure.value.code


@pytest.mark.parametrize("tls", [False, True])
def test_a_node_gets_results_and_errors(tmp_path: Path, tls: bool) -> None:
    async def scenario() -> None:
        alpha = alpha_in(tmp_path, tls=tls)
        beta = calling(alpha)
        async with serving(alpha):
            result = await beta.run("alpha", Grow(size_bytes=7, by="uid 0"), "r0")
            assert (result["name"], result["size_bytes"]) == ("r0", 7)
            assert "uid 0" in result["by"] and "beta" in result["by"]
            assert (await beta.status("alpha"))["node"] == "alpha"
            assert await code_of(beta.volume("alpha", "r9")) == "NO_SUCH_VOLUME"
            assert await code_of(beta.status("omega")) == "NO_SUCH_PEER"
            await asyncio.gather(*(beta.run("alpha", Reload()) for _ in range(2 if tls else 40)))
        assert await code_of(beta.status("alpha")) == "NODE_UNREACHABLE"

    run(scenario)


def test_only_a_known_node_with_its_own_certificate_is_served(tmp_path: Path) -> None:
    async def scenario() -> None:
        alpha, folder = alpha_in(tmp_path), tmp_path / "tls"
        client = make_client(folder, "delta")
        alpha.peers["delta"] = replace(alpha.peers["beta"], name="delta")
        of_client = (f"{client}/client-cert.pem", f"{client}/client-key.pem", f"{folder}/ca.crt")
        foreign = files_of(make_certificates(tmp_path / "other", "beta"), "beta")
        async with serving(alpha) as callee:
            for caller in (
                calling(alpha, "gamma"),
                calling(alpha, tls=files_of(folder, "gamma")),
                calling(alpha, "delta", tls=TlsFiles(*of_client)),
                calling(alpha, tls=replace(foreign, authority=f"{folder}/ca.crt")),
                calling(alpha, tls=None),
            ):
                assert await code_of(caller.run("alpha", Reload())) == "NODE_REFUSES"
            assert not callee.commands
        for unwilling in (
            replace(alpha, cluster=None),
            replace(alpha, tls=files_of(folder, "gamma")),
        ):
            async with serving(unwilling) as callee:
                assert await code_of(calling(alpha).run("alpha", Reload())) == "NODE_REFUSES"
                assert not callee.commands

    run(scenario)


def test_a_wrong_request_runs_nothing(tmp_path: Path) -> None:
    async def scenario() -> None:
        alpha = alpha_in(tmp_path)
        beta = calling(alpha)
        async with serving(alpha) as callee:
            hold = SnapshotHold(name="a", kind="b")
            assert await code_of(beta.run("alpha", hold, "r0")) == "PEER_TOO_OLD"
            assert await code_of(beta.run("alpha", Grow())) == "USAGE"
            assert await code_of(beta.run("alpha", Reload(), "r0")) == "USAGE"
            assert await code_of(beta.run("alpha", Grow(size_bytes="x"), "r0")) == "USAGE"  # type: ignore[arg-type]
            await code_of(beta.run("alpha", Reload(create="x" * (1 << 20))))
            assert not callee.commands

    run(scenario)


@pytest.mark.parametrize("how", ["cancelled", "hung up", "timed out"])
def test_the_callee_sees_that_the_caller_has_left(tmp_path: Path, how: str) -> None:
    async def scenario() -> None:
        alpha = alpha_in(tmp_path, tls=how != "timed out")
        near, far = socket.socketpair()
        with near, far:
            async with serving(alpha) as callee:
                timeout_s = 0.5 if how == "timed out" else None
                promoting = calling(alpha).run("alpha", Promote(), "r0", timeout_s, near.fileno())
                call = asyncio.create_task(promoting)
                await callee.began.wait()
                assert not callee.abandoned.is_set()
                if how == "cancelled":
                    call.cancel()
                elif how == "hung up":
                    far.close()
                    assert await code_of(call) == "CALLER_GONE"
                else:
                    assert await code_of(call) == "NODE_SILENT"
                await callee.abandoned.wait()

    run(scenario)


def test_calls_beyond_the_limit_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        alpha = alpha_in(tmp_path)
        beta = calling(alpha)
        async with serving(alpha) as callee:
            call = asyncio.create_task(beta.run("alpha", Promote(), "r0"))
            await callee.began.wait()
            assert await code_of(beta.status("alpha")) == "NODE_REFUSES"
        assert await code_of(call) == "NODE_SILENT"

    monkeypatch.setattr(remote_callers, "CALLS_MAX", 1)
    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_a_real_daemon_answers(tmp_path: Path, tls: bool) -> None:
    async def scenario() -> None:
        assert (await beta.status("alpha"))["node"] == "alpha"
        assert (await beta.run("alpha", Reload(dry_run=True)))["dry_run"]

    with Nodes.make(2, tls=tls) as nodes:
        nodes.introduce()
        nodes.start(alpha := nodes["alpha"])
        config = with_node(
            configuration(tmp_path, ()), listen=Address("127.0.0.1", alpha.peer_port)
        )
        beta = calling(
            replace(config, tls=files_of(nodes.folder / "tls", "alpha") if tls else None)
        )
        run(scenario)


@pytest.mark.slow
def test_an_older_release_is_not_reached(tmp_path: Path) -> None:
    async def scenario() -> None:
        for tls in (config.tls, None):
            call = calling(replace(config, tls=tls)).status("alpha")
            assert await code_of(call) == "NODE_UNREACHABLE"

    old = Node("alpha", tmp_path / "a", peer=("beta", PORTS.take()))
    old.root = released_tree(RELEASE_0_2)
    config = with_node(alpha_in(tmp_path), listen=Address("127.0.0.1", old.peer_port))
    try:
        old.start()
        run(scenario)
    finally:
        old.clean_up()
