"""Accepted TLS handshakes of a worker: few at once, and silent ones do not keep the peer out."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

from nbdserver.net.handshake_slots import HANDSHAKE_GRACE_S
from repl.config.settings import TimeoutSettings
from repl.link.tls import secure
from repl.node.worker.peer_tls import HANDSHAKES_MAX, PeerTls
from repl.node.worker_settings import WorkerPeer, WorkerSettings, WorkerVolume
from repl.system.tls.files import TlsFiles, make_context
from repl.system.tls.stream import TlsSocket
from tests.support.certificates import make_certificates
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE


def settings_of(folder: Path, node: str, peer: str) -> WorkerSettings:
    paths = (folder / f"{node}.crt", folder / f"{node}.key", folder / "ca.crt")
    return WorkerSettings(
        node,
        WorkerVolume("r0", 1 << 20, ""),
        str(folder),
        WorkerPeer(peer, ()),
        TlsFiles(*map(str, paths)),
        timeouts=TimeoutSettings(peer_timeout_s=DEADLINE_S),
    )


def test_silent_handshakes_do_not_keep_the_peer_out(tmp_path: Path) -> None:
    folder = make_certificates(tmp_path / "tls", "alpha", "beta")

    async def script() -> None:
        loop = asyncio.get_running_loop()
        accepted: list[TlsSocket] = []
        refused = []
        settings = settings_of(folder, "alpha", "beta")
        tls = PeerTls(loop, settings, accepted.append, refused.append)
        silent = [socket.socketpair() for _ in range(HANDSHAKES_MAX)]
        for _, theirs in silent:
            tls.take(theirs)
        # All of these are of one origin, this process: nobody takes a place in its first second.
        await asyncio.sleep(HANDSHAKE_GRACE_S)
        near, far = socket.socketpair()
        near.setblocking(False)
        tls.take(far)
        beta = make_context(settings_of(folder, "beta", "alpha").tls, server=False)
        mine = await secure(loop, near, beta, "alpha", "", server=False)
        while not accepted:
            await asyncio.sleep(0.001)
        silent[0][0].setblocking(False)
        assert await loop.sock_recv(silent[0][0], 1) == b"", "the oldest made way"
        assert len(refused) == 1
        tls.close()
        await asyncio.sleep(0)
        for end in (mine, *accepted):
            end.close()
        for ours, theirs in silent:
            ours.close()
            theirs.close()

    async def bounded() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await script()

    asyncio.run(bounded())
