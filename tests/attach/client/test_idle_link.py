"""The monitor's connection beside the kernel's driver."""

import asyncio
import socket

import pytest

from nbdserver.net.event_loop import new_event_loop
from repl.attach.client.idle_link import IdleLink


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, new_event_loop], ids=["plain", "own"])
def test_it_notices_the_end_of_each_connection_and_takes_the_next(new_loop):
    async def run():
        link, loop = IdleLink(), asyncio.get_running_loop()
        for end in (socket.socket.close, lambda it: it.send(b"?"), lambda _: link.drop_server()):
            ours, daemons = socket.socketpair()
            with ours, daemons:
                ours.setblocking(False)
                # The handshake has had a reader on the same descriptor.
                loop.call_soon(daemons.send, b"!")
                await loop.sock_recv(ours, 1)
                await link.take_server(ours)
                await asyncio.sleep(0.01)
                assert not link.server_gone.is_set()
                end(daemons)
                await asyncio.wait_for(link.server_gone.wait(), 10)
                assert ours.fileno() == -1 and not link.client_gone.is_set()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
