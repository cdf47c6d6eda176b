"""Text from a client stays on one printable line, in a program that uses plain `logging`."""

import asyncio
import logging

import pytest

from nbdserver.export import Refusal
from nbdserver.protocol import Option, Reply
from nbdserver.server import Server, log
from tests.nbdserver.raw_client import RawClient, go, option

FORGED = "x\nSECOND LINE\r\x1b[2J\x9b\u2028\u202e é"


class RepeatingLookup:
    async def find(self, name, _option, _client):
        return Refusal(Reply.ERR_UNKNOWN, f"there is no volume {name}")


@pytest.mark.covers("nbd/log-escapes")
@pytest.mark.parametrize(
    "asked", [go(FORGED.encode()), option(Option.EXPORT_NAME, FORGED.encode())], ids=["go", "name"]
)
def test_export_name_that_a_lookup_repeats_is_escaped(tmp_path, caplog, asked):
    def ask():
        with RawClient.to_unix(tmp_path / "s") as client:
            client.greet().send(asked + option(Option.ABORT))
            client.is_closed_by_server()

    async def scenario():
        server = Server(RepeatingLookup(), None)
        server.listen_unix(tmp_path / "s")
        await asyncio.to_thread(ask)
        await server.stop()

    with caplog.at_level(logging.DEBUG, "nbdserver"):
        asyncio.run(scenario())
    assert r" x\nSECOND LINE\r\x1b[2J\x9b\u2028\u202e é" in caplog.text
    assert all(message.isprintable() for message in caplog.messages)


def test_text_of_an_exception_cannot_pass_for_a_message(caplog):
    log.error("%s, %d", ValueError(FORGED), 7, exc_info=ValueError(FORGED))
    message, *rest = logging.Formatter().format(caplog.records[0]).split("\n")
    assert message.endswith(", 7")
    assert rest
    assert all(line.startswith("  ") for line in rest)
    assert all(line.isprintable() for line in (message, *rest))
