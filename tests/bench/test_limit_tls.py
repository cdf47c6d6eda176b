"""The C baseline's option `--tls`."""

import contextlib
import os
import socket
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from bench import fio
from bench.contender import Place
from bench.contenders import limit, limit_fuse
from bench.contenders.limit import COSTS, Limit
from bench.contenders.limit_fuse import LimitThroughFuse
from bench.contenders.ours import Tls
from bench.copies import first_difference
from bench.fio import MIB
from bench.processes import ContenderBroke
from repl.attach.client.connect import connected, dial
from repl.system.tls.files import make_context
from tests.support.small_disk import needs_loop

DEADLINE_S = 10.0
TLS_HANDSHAKE_RECORD = b"\x16\x03"
needs_openssl = pytest.mark.skipif(bool(limit.missing_openssl()), reason="needs libssl-dev")


def request(command, cookie, offset, length):
    return struct.pack(">IHHQQI", 0x25609513, 0, command, cookie, offset, length)


@needs_openssl
def test_client_over_tls_gets_an_answer_to_each_request_of_a_burst(tmp_path):
    place = Place(tmp_path, MIB)
    blocks = [os.urandom(4096) for _ in range(100)]
    burst = b"".join(request(1, n, n * 4096, 4096) + block for n, block in enumerate(blocks))
    with Limit("", "", replicated=True, tls=Tls.EVERYWHERE).serve(place) as served:
        context = make_context(limit.tls_files(place), server=False)

        def connect(timeout_s):
            return context.wrap_socket(connected(served.uri, timeout_s))

        secured, _offer = dial(served.uri, "", DEADLINE_S, connect)
        secured.settimeout(DEADLINE_S)
        with secured, secured.makefile("rb") as replies:
            assert secured.cipher()[:2] == ("TLS_AES_256_GCM_SHA384", "TLSv1.3")
            secured.sendall(burst)
            answers = struct.iter_unpack(">4xIQ", replies.read(16 * len(blocks)))
            assert sorted(answers) == [(0, n) for n in range(len(blocks))]
            secured.sendall(request(0, 0, 0, 4096 * len(blocks)))
            assert replies.read(16 + 4096 * len(blocks))[16:] == b"".join(blocks)
        assert first_difference(*served.copies) is None


@needs_openssl
def test_primary_begins_its_link_with_a_tls_handshake(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        port = listener.getsockname()[1]
        monkeypatch.setattr(Place, "link", lambda *_: contextlib.nullcontext(port))

        def first_bytes():
            with listener.accept()[0] as sock:
                return sock.recv(2)

        with ThreadPoolExecutor(1) as thread:
            seen = thread.submit(first_bytes)
            pair = Limit("", "", replicated=True, tls=Tls.PEERS)
            with pytest.raises(ContenderBroke, match="handshake"), pair.serve(Place(tmp_path, MIB)):
                pass
    assert seen.result() == TLS_HANDSHAKE_RECORD


@needs_openssl
@needs_loop
@pytest.mark.skipif(bool(fio.missing()), reason="needs fio")
@pytest.mark.parametrize("tls", [Tls.NOWHERE, Tls.EVERYWHERE])
def test_device_returns_what_was_written(tmp_path, tls):
    place = Place(tmp_path, 8 * MIB, is_cached=False)
    with LimitThroughFuse("", "", replicated=True, costs=COSTS, tls=tls).serve(place) as served:
        fio.run(fio.verify_arguments(served.uri, place.size_bytes))
        assert first_difference(*served.copies) is None


@needs_openssl
@needs_loop
def test_failed_handshake_of_the_relay_breaks_the_contender(tmp_path, monkeypatch):
    monkeypatch.setattr(limit_fuse, "NODE", "another")
    device = LimitThroughFuse("", "", replicated=False, tls=Tls.EVERYWHERE)
    with pytest.raises(ContenderBroke, match="another"), device.serve(Place(tmp_path, MIB)):
        pass


def test_without_openssl_only_the_option_is_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(limit, "OPENSSL", ("-lno-such-library",))
    monkeypatch.setattr(limit, "missing_openssl", limit.missing_openssl.__wrapped__)
    monkeypatch.setattr(limit, "BUILD_FOLDER", tmp_path)
    assert "libssl-dev" in Limit("", "", replicated=True, tls=Tls.PEERS).missing()
    assert not Limit("", "", replicated=True).missing()
    command = [limit.compiled(), "primary", "--tls", "a.crt", "a.key"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "OpenSSL" in done.stderr
