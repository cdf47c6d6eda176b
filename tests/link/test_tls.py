"""Two nodes know each other by certificate, and nothing but TLS passes between them."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
import socket
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from cryptography import x509

from repl.cli.main import main
from repl.core.wire import Frame, Type, encode_header
from repl.link.causes import LinkFailure
from repl.link.connection import PeerConnection
from repl.link.preamble import encode_refusal
from repl.link.tls import secure
from repl.system.tls.files import TlsFiles, fingerprint_of, make_context
from repl.system.tls.stream import TlsSocket
from tests.support.certificates import make_certificates, make_client, rename, rename_to_bytes
from tests.support.key_updates import KeyUpdates
from tests.support.patience import PATIENCE

DEADLINE_S = 20.0 * PATIENCE


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificates of alpha and beta, and in "other" those of another authority."""
    folder = tmp_path_factory.mktemp("tls")
    assert main(["tls", "init", str(folder), "alpha", "beta"]) == 0
    assert main(["tls", "init", str(folder / "other"), "alpha", "beta"]) == 0
    return folder


def files(folder: Path, node: str) -> TlsFiles:
    crt, key = folder / f"{node}.crt", folder / f"{node}.key"
    return TlsFiles(str(crt), str(key), str(folder / "ca.crt"))


def play(script: Callable[[], Awaitable[None]]) -> None:
    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await script()

    asyncio.run(run())


async def shake(
    client: TlsFiles, server: TlsFiles, expected: str = "alpha", fingerprint: str = ""
) -> tuple[TlsSocket | BaseException, TlsSocket | BaseException]:
    """Return what each side got: alpha dials, beta accepts and expects `expected`."""
    loop = asyncio.get_running_loop()
    near, far = socket.socketpair()
    for sock in (near, far):
        sock.setblocking(False)

    async def one(
        sock: socket.socket, of: TlsFiles, name: str, pin: str, is_server: bool
    ) -> TlsSocket:
        try:
            return await secure(
                loop, sock, make_context(of, server=is_server), name, pin, server=is_server
            )
        except (LinkFailure, OSError):
            sock.close()
            raise

    found = await asyncio.gather(
        one(near, client, "beta", "", False),
        one(far, server, expected, fingerprint, True),
        return_exceptions=True,
    )
    return found[0], found[1]


def close(*ends: TlsSocket | BaseException) -> None:
    for end in ends:
        if isinstance(end, TlsSocket):
            end.close()


def fails_with(code: str) -> pytest.RaisesExc[LinkFailure]:
    return pytest.raises(LinkFailure, check=lambda failure: failure.cause.code == code)


def test_certificate_of_an_nbd_client_is_no_node_whatever_its_name(
    tmp_path: Path,
) -> None:
    """One authority signs both: a client that is called alpha must not pass for the node alpha."""
    assert main(["tls", "init", str(tmp_path), "beta"]) == 0
    assert main(["tls", "client", str(tmp_path), "alpha"]) == 0
    own = tmp_path / "alpha"
    client = TlsFiles(
        str(own / "client-cert.pem"), str(own / "client-key.pem"), str(own / "ca-cert.pem")
    )

    async def script() -> None:
        near, far = await shake(client, files(tmp_path, "beta"))
        assert isinstance(far, LinkFailure)
        assert far.cause.code == "LINK_TLS_NAME"
        close(near, far)

    play(script)


def test_names_that_nobody_expects_are_refused_in_a_few_words(tmp_path: Path) -> None:
    folder = make_certificates(tmp_path, "beta")
    odd, many = make_client(folder, "odd"), make_client(folder, "many")
    rename_to_bytes(folder, odd, b"alpha\xff")
    rename(folder, many, [x509.DNSName(f"h{number}\n" + "\x01" * 200) for number in range(300)])

    async def script() -> None:
        for client in (odd, many):
            own = TlsFiles(
                str(client / "client-cert.pem"),
                str(client / "client-key.pem"),
                str(folder / "ca.crt"),
            )
            near, far = await shake(own, files(folder, "beta"))
            assert isinstance(far, LinkFailure)
            assert far.cause.code == "LINK_TLS_NAME"
            assert (r"h0\n\x01" in str(far)) == (client is many)
            # It is told in events and in the status, which have their bounds.
            assert len(str(far)) < 300
            close(near, far)

    play(script)


def test_frames_pass_both_ways_whatever_their_size(folder: Path) -> None:
    async def script() -> None:
        near, far = await shake(files(folder, "alpha"), files(folder, "beta"))
        assert isinstance(near, TlsSocket) and isinstance(far, TlsSocket)
        loop = asyncio.get_running_loop()
        got: list[list[tuple[Type, int, bytes]]] = [[], []]
        lost: list[str] = []

        def receiver(
            into: list[tuple[Type, int, bytes]],
        ) -> Callable[[PeerConnection, list[Frame]], None]:
            def take(_peer: PeerConnection, frames: list[Frame]) -> None:
                into.extend((kind, seq, bytes(data)) for kind, seq, *_, data in frames)  # type: ignore[call-overload]

            return take

        ends = [
            PeerConnection(loop, sock, receiver(into), lambda _peer, why: lost.append(why), 5.0)
            for sock, into in zip((near, far), got, strict=True)
        ]
        for end in ends:
            end.start()
        payloads = [os.urandom(size) for size in (0, 1, 4096, 16384, 65537, 256 << 10)] * 24
        for end in ends:
            pieces: list[bytes | memoryview] = []
            for seq, payload in enumerate(payloads):
                pieces.append(encode_header(Type.WRITE, payload, seq, length=len(payload)))
                if payload:
                    pieces.append(memoryview(payload))
            end.send(pieces)
        while not all(len(into) == len(payloads) for into in got):
            assert not lost
            await asyncio.sleep(0.01)
        expected = [(Type.WRITE, seq, payload) for seq, payload in enumerate(payloads)]
        assert got == [expected, expected]
        ends[0].close()
        while not lost:
            await asyncio.sleep(0.01)
        assert len(lost) == 1 and (ends[1].error, ends[1].broken) == (None, False)
        ends[1].close()

    play(script)


@pytest.mark.parametrize(
    ("client", "server", "expected", "code"),
    [
        ("alpha", "beta", "gamma", "LINK_TLS_NAME"),
        ("beta", "beta", "alpha", "LINK_TLS_NAME"),
        ("other/alpha", "beta", "alpha", "LINK_TLS_UNTRUSTED"),
    ],
)
def test_a_server_refuses_whoever_is_not_its_peer(
    folder: Path, client: str, server: str, expected: str, code: str
) -> None:
    async def script() -> None:
        place = folder / Path(client).parent
        mine = files(place, Path(client).name)
        near, far = await shake(
            TlsFiles(mine.certificate, mine.key, str(folder / "ca.crt")),
            files(folder, server),
            expected,
        )
        assert isinstance(far, LinkFailure) and far.cause.code == code, far
        if code == "LINK_TLS_NAME":
            assert re.findall("alpha|beta|gamma", str(far)) == [client, expected]
        close(near)

    play(script)


def test_a_client_refuses_a_server_that_is_not_its_peer(folder: Path) -> None:
    async def script() -> None:
        near, far = await shake(files(folder, "alpha"), files(folder, "alpha"))
        assert isinstance(near, LinkFailure)
        assert near.cause.code == "LINK_TLS_NAME"
        close(far)

    play(script)


def test_a_pinned_fingerprint_is_one_certificate(folder: Path) -> None:
    async def script() -> None:
        context = make_context(files(folder, "alpha"), server=False)
        (der,) = [der for der in context.get_ca_certs(binary_form=True) if fingerprint_of(der)]
        near, far = await shake(
            files(folder, "alpha"), files(folder, "beta"), fingerprint=fingerprint_of(der)
        )
        assert isinstance(far, LinkFailure) and far.cause.code == "LINK_TLS_PIN"
        close(near)

    play(script)


def test_a_clear_refusal_is_understood_before_any_tls(folder: Path) -> None:
    async def script() -> None:
        loop = asyncio.get_running_loop()
        near, far = socket.socketpair()
        for sock in (near, far):
            sock.setblocking(False)
        await loop.sock_sendall(far, encode_refusal("unknown-volume", "beta has no volume r0."))
        with pytest.raises(LinkFailure, match="beta has no volume r0"):
            await secure(
                loop,
                near,
                make_context(files(folder, "alpha"), server=False),
                "beta",
                "",
                server=False,
            )
        near.close()
        far.close()

    play(script)


@pytest.mark.parametrize("size", [2, 47, 48, 60])
def test_a_refusal_that_is_cut_short_is_a_failure_like_any(folder: Path, size: int) -> None:
    """Whoever answers at the peer's address decides what comes first: the dialer goes on."""

    async def script() -> None:
        loop = asyncio.get_running_loop()
        near, far = socket.socketpair()
        for sock in (near, far):
            sock.setblocking(False)
        refusal = encode_refusal("unknown-volume", "beta has no volume r0.")
        await loop.sock_sendall(far, refusal[:size])
        with fails_with("LINK_NOT_A_PEER"):
            await secure(
                loop,
                near,
                make_context(files(folder, "alpha"), server=False),
                "beta",
                "",
                server=False,
            )
        near.close()
        far.close()

    play(script)


def test_a_server_that_gets_anything_but_tls_says_so(folder: Path) -> None:
    async def script() -> None:
        loop = asyncio.get_running_loop()
        near, far = socket.socketpair()
        for sock in (near, far):
            sock.setblocking(False)
        await loop.sock_sendall(near, b"GET / HTTP/1.1\r\n\r\n")
        with pytest.raises(LinkFailure):
            await secure(
                loop,
                far,
                make_context(files(folder, "beta"), server=True),
                "alpha",
                "",
                server=True,
            )
        near.close()
        with fails_with("LINK_CLOSED"):
            await secure(
                loop,
                far,
                make_context(files(folder, "beta"), server=True),
                "alpha",
                "",
                server=True,
            )
        far.close()

    play(script)


def test_peer_that_asks_for_new_keys_without_end_is_dropped(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("repl.system.tls.stream.OWN_BYTES_MAX", 2000)
    plain_context = make_context

    def logging_context(of: TlsFiles, *, server: bool) -> ssl.SSLContext:
        context = plain_context(of, server=server)
        if not server:
            context.keylog_filename = str(tmp_path / "keys")
        return context

    monkeypatch.setattr(f"{__name__}.make_context", logging_context)

    async def script() -> None:
        near, far = await shake(files(folder, "alpha"), files(folder, "beta"))
        assert isinstance(near, TlsSocket)
        assert isinstance(far, TlsSocket)
        cipher = near._session.cipher()
        assert cipher is not None
        updates = KeyUpdates(tmp_path / "keys", cipher[0])
        room = memoryview(bytearray(1000))

        def flood() -> None:
            for _ in range(200):
                near._sock.sendall(updates.record())
                with contextlib.suppress(BlockingIOError):
                    far.recv_into(room)

        with pytest.raises(OSError, match=f"Errno {errno.EPROTO}"):
            flood()
        for end in (near, far):
            end.close()

    play(script)
