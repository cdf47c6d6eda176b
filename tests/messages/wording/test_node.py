"""What a node says of its exports, its clients, its peer and etcd."""

from __future__ import annotations

import asyncio
import ssl
from types import SimpleNamespace

import aiohttp
import pytest

from nbdserver.admission import Credentials
from repl.cluster.etcd import client as etcd_client
from repl.link.preamble import PreambleError, decode, encode
from repl.messages.wording.link import KINDS
from repl.node.supervisor.listeners.nbd_listener import NbdListener
from tests.link.test_preamble import GOOD
from tests.node.daemon_parts import configuration
from tests.node.worker.test_client_tally import Told

HERE = "r0 is secondary on alpha"


@pytest.mark.parametrize(
    ("export", "description"),
    [
        ({"serving": True}, "r0 is primary on alpha"),
        ({"primary": "beta"}, f"{HERE}; its primary is beta"),
        ({}, f"{HERE}; no node is known to be primary"),
        ({"reason": "beta is not connected"}, f"{HERE}; beta is not connected"),
    ],
)
def test_export_says_who_serves_it_and_nothing_twice(tmp_path, export, description: str) -> None:
    export = {"serving": False, "pending": False, "primary": None, "reason": HERE} | export
    volume = {"name": "r0", "role": "secondary", "export": export, "problem": None}
    workers = {"r0": SimpleNamespace(last_volume=lambda: volume)}
    listener = NbdListener(configuration(tmp_path), workers)
    assert asyncio.run(listener.list(Credentials(local=True))) == [("r0", description)]


@pytest.mark.parametrize(
    ("place", "value", "words"),
    [(0, 0x41, "does not begin with"), (9, 7, "version 7"), (30, 1, "checksum")],
)
def test_refusal_of_a_preamble_says_what_is_wrong(place: int, value: int, words: str) -> None:
    data = bytearray(encode(GOOD))
    data[place] = value
    with pytest.raises(PreambleError, match=words):
        decode(bytes(data))


@pytest.mark.parametrize("code", ["LINK_SILENT", "LINK_PEER_SLOW"])
def test_peer_that_does_not_answer_points_to_its_disk(code: str) -> None:
    assert "disk" in str(KINDS[code].check)


@pytest.mark.parametrize(
    ("kind", "details", "words"),
    [
        (ssl.SSLCertVerificationError, {"verify_message": ""}, "this node rejects its certificate"),
        (ssl.SSLError, {"reason": "TLSV1_ALERT_UNKNOWN_CA"}, "rejects this node's certificate"),
        (aiohttp.ServerDisconnectedError, {}, "check http or https, and this node's certificate"),
    ],
)
def test_failure_of_etcds_tls_says_whose_certificate_is_at_fault(kind, details, words) -> None:
    error = kind()
    vars(error).update(details)
    assert words in str(etcd_client._failure("https://voter", error))


def test_clients_that_came_and_went_are_summed_up() -> None:
    told = Told()
    for _ in range(3):
        told.tally.count_attached()
    told.tally.report(["fio"], 0.0)
    assert told.texts == ["clients: 3 attached and 2 detached; 1 connected now: fio"]
