"""Which failures of a TLS connection the supervisor logs as errors."""

import asyncio
import socket
import threading

import pytest
import uvloop
from structlog.testing import capture_logs

from repl.node.supervisor.process.failures import FailureWatch

TLS_FAILED = "Fatal error on SSL protocol"


async def write_to_a_closed_transport():
    """Return uvloop's error. Its traceback starts with this function."""
    ours, theirs = socket.socketpair()
    with theirs:
        _, writer = await asyncio.open_connection(sock=ours)
        writer.close()
        await writer.wait_closed()
    with pytest.raises(RuntimeError) as failure:
        writer.transport.write(b"x")
    return failure.value


@pytest.mark.parametrize(
    ("message", "has_own_frame", "level"),
    [
        (TLS_FAILED, False, "debug"),
        (TLS_FAILED, True, "error"),
        ("Exception in callback", False, "error"),
    ],
)
def test_write_to_a_closed_socket_is_an_error_unless_the_tls_layer_made_it(
    monkeypatch, message, has_own_frame, level
):
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)

    async def scenario():
        loop, error = asyncio.get_running_loop(), await write_to_a_closed_transport()
        if not has_own_frame:
            error.__traceback__ = error.__traceback__.tb_next
        FailureWatch(loop, lambda: None)
        loop.call_exception_handler({"message": message, "exception": error})

    with capture_logs() as logs:
        uvloop.run(scenario())
    assert [each["log_level"] for each in logs] == [level]
