"""Text from a client or a peer stays one escaped line in the log and on the terminal."""

import json
import socket

import nbd
import pytest

from repl.link import preamble
from tests.support.daemon import wait_for

FORGED = "x\nSECOND LINE\x1b[2J\r\x9b\u202e"
ESCAPED = r"x\nSECOND LINE\x1b[2J\r\x9b\u202e"


def assert_harmless(text):
    for line in text.split("\n"):
        assert line.isprintable() and not line.lstrip().startswith("SECOND LINE"), text


@pytest.mark.parametrize("log_format", ["text", pytest.param("json", marks=pytest.mark.slow)])
def test_export_name_and_peer_refusal_forge_no_line(pair, log_format):
    node = pair.alpha
    command = [*node.repld_command(), "--log-format", log_format]
    node.repld_command = lambda: command
    with socket.create_server(("127.0.0.1", pair.beta.peer_port)) as fake_beta:
        node.start()
        node.wait_open()
        client = nbd.NBD()
        client.set_export_name(f"export-{FORGED}")
        with pytest.raises(nbd.Error):
            client.connect_unix(str(node.nbd_socket))
        wait_for(lambda: "export-" in node.log_text())

        fake_beta.settimeout(30)

        def refuse_once():
            with fake_beta.accept()[0] as call:
                call.sendall(preamble.encode_refusal("unknown-volume", FORGED))
                while call.recv(4096):
                    pass
            return "SECOND LINE" in node.volume()["why"]

        wait_for(refuse_once)
        outputs = [node.ctl(*words) for words in (["status"], ["events"], ["promote", "r0"])]
        status = node.volume()
        node.wait_logged("SECOND LINE")

    assert_harmless(node.log_path.read_bytes().decode())
    lines = node.log_text().splitlines()
    texts = lines if log_format == "text" else [json.loads(line)["event"] for line in lines]
    # Once as the name that was asked for, and once in the reason.
    assert any(text.count(f"export-{ESCAPED}") == 2 for text in texts)
    assert ESCAPED in status["why"]
    for done in outputs:
        assert_harmless(done.stdout + done.stderr)
    assert ESCAPED in outputs[0].stdout and ESCAPED in outputs[1].stdout


@pytest.mark.slow
def test_what_a_worker_logs_about_a_client_is_in_the_format_of_the_log(pair):
    node = pair.alpha
    node.peer = None
    node.write_config()
    command = [*node.repld_command(), "--log-format", "json"]
    node.repld_command = lambda: command
    node.start()
    node.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    node.promote()
    client = nbd.NBD()
    client.connect_uri(node.uri())
    with socket.fromfd(client.aio_get_fd(), socket.AF_UNIX, socket.SOCK_STREAM) as raw:
        raw.sendall(FORGED.encode() * 4)
    wait_for(lambda: "dropped" in node.log_text())
    assert all(json.loads(line)["level"] for line in node.log_text().splitlines())
