"""A device's TLS connection to a scripted node."""

import asyncio
import contextlib
import socket
import threading

import pytest

from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.relay_loop import Relay
from repl.attach.monitor.holder_link import Replica, dial
from repl.system.tls.files import Contexts, TlsFiles, make_context
from tests.support.certificates import make_certificates
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("tls")
    for name in ("ours", "foreign"):
        make_certificates(made / name, "alpha", "beta")
    return made


@pytest.fixture(params=["in the monitor", "in the relay"])
def relay(request):
    """Yield the link to the relay that runs TLS, if one does."""
    if request.param == "in the monitor":
        yield None
        return

    async def drop():
        link.drop_client()

    link, (kernel, fuse) = RelayLink(), socket.socketpair()
    running = Relay(fuse.fileno(), link.relay_end, 512)
    with kernel, fuse, link.relay_end, contextlib.closing(running):
        thread = threading.Thread(target=running.run, daemon=True)
        thread.start()
        yield link
        asyncio.run(drop())
        thread.join(DEADLINE_S)


def files(folder, name):
    paths = (f"{name}.crt", f"{name}.key", "ours/ca.crt")
    return TlsFiles(*(str(folder / path) for path in paths))


def serve(listener, context, tickets):
    """Admit one device, and send the start of NBD in the same record."""
    with listener.accept()[0] as sock, contextlib.suppress(OSError):
        sock.recv(1)
        sock.sendall(b"\n")
        with context.wrap_socket(sock, server_side=True) as secured:
            if ticket := secured.recv(99):
                tickets.append(ticket)
                secured.sendall(b'{"ticket": "new", "size_bytes": 512}\nNBDMAGIC')
                assert not secured.recv(1)


async def admission(folder, relay, shown, fingerprint, tickets):
    context = make_context(files(folder, shown), server=True)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        serving = asyncio.create_task(asyncio.to_thread(serve, listener, context, tickets))
        link = await dial(Replica("alpha", [], fingerprint, b"P"), listener.getsockname())
        async with asyncio.timeout(DEADLINE_S):
            try:
                answer = await link.ask_admission(
                    "old", Contexts(files(folder, "ours/beta")), relay
                )
                return answer, await asyncio.get_running_loop().sock_recv(link.sock, 99)
            finally:
                link.cut()
                await serving


def test_admission_leaves_the_start_of_nbd_to_the_driver(folder, relay):
    tickets = []
    found = asyncio.run(admission(folder, relay, "ours/alpha", "", tickets))
    assert found == (("new", 512), b"NBDMAGIC")
    assert tickets == [b"old\n"]


@pytest.mark.parametrize(
    ("shown", "fingerprint", "why"),
    [
        ("ours/beta", "", "not that of alpha"),
        ("ours/alpha", "0" * 64, "not that of alpha"),
        ("foreign/alpha", "", "certificate not accepted"),
    ],
)
def test_a_node_with_the_wrong_certificate_never_sees_the_ticket(
    folder, relay, shown, fingerprint, why
):
    tickets = []
    with pytest.raises((OSError, ValueError), match=why):
        asyncio.run(admission(folder, relay, shown, fingerprint, tickets))
    assert not tickets
