"""What a connection's first write waits for, with a backend that answers when the test says so."""

import asyncio
import dataclasses
import socket

import pytest

from nbdserver import protocol as nbd
from nbdserver.ordering.write_barrier import POLL_HELD_S
from nbdserver.terms import ReplyStyle, Terms
from tests.nbdserver.guarded_export import GuardedExport, works
from tests.nbdserver.held_backend import EXPORT, Served
from tests.nbdserver.raw_client import (
    chunks,
    disc,
    eventually,
    extended_request,
    simple_reply,
    write,
)


def end(guarded, *everybody):
    for each in everybody:
        each.connection.abandon()
        each.backend.answer()
    guarded.assert_empty(*everybody)


@pytest.mark.covers("nbd/early-byte")
@pytest.mark.parametrize("error", [0, nbd.NBD_EIO])
@pytest.mark.parametrize("style", ReplyStyle)
def test_reply_is_whole_although_its_first_byte_went_ahead(run, style, error):
    async def scenario():
        guarded = GuardedExport()
        old = Served(tcp=True, start=False, terms=Terms(style))
        guarded.barrier.begin(old.connection)
        new = guarded.connect()
        await works(new)
        if style is ReplyStyle.EXTENDED:
            asked = extended_request(nbd.NBD_CMD_WRITE, 0, 1, b"x", cookie=7)
            await old.client.send(asked + extended_request(nbd.NBD_CMD_DISC))
        else:
            await old.client.send(write(0, b"x", cookie=7) + disc())
        old.client.sock.shutdown(socket.SHUT_WR)
        await old.held(1)
        ahead = await old.client.receive(1)
        old.backend.answer(error=error)
        reply = ahead + await old.client.read_to_end()
        if style is ReplyStyle.SIMPLE:
            assert reply == simple_reply(7, error)
        else:
            (chunk,) = chunks(reply)
            assert (chunk.cookie, chunk.done, bool(chunk.type)) == (7, True, bool(error))
        end(guarded, old, new)

    run(scenario())


@pytest.mark.covers("nbd/live-client")
def test_long_request_of_a_live_client_holds_up_no_new_writer(run):
    async def scenario():
        guarded = GuardedExport()
        busy = guarded.connect(tcp=True)
        new = [guarded.connect(), guarded.connect()]
        await busy.client.send(write(0, b"x", cookie=7))
        await busy.held(1)
        for each in new:
            await works(each)
        busy.backend.answer()
        assert await busy.client.reply() == (0, 7)
        end(guarded, busy, *new)

    run(scenario())


def test_many_connections_that_begin_to_write_in_turn_all_get_through(run):
    async def scenario():
        guarded = GuardedExport()
        several = [guarded.connect(tcp=True) for _ in range(24)]

        async def writes(number, served):
            served.backend.answers_at_once = True
            await asyncio.sleep(number * POLL_HELD_S)
            for cookie in range(10):
                await served.client.send(write(0, b"x", cookie=cookie))
                assert await served.client.reply() == (0, cookie)

        await asyncio.gather(*(writes(*each) for each in enumerate(several)))
        end(guarded, *several)

    run(scenario())


def test_probed_socket_gets_its_own_keepalive_settings_back(run):
    async def scenario():
        guarded = GuardedExport()
        idle, new = guarded.connect(tcp=True), guarded.connect()
        idle.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30)

        def settings():
            on = idle.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            return on, idle.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)

        await works(new)
        assert settings() == (1, 1)
        await works(idle)
        await eventually(lambda: settings() == (0, 30), "the probe ends")
        end(guarded, idle, new)

    run(scenario())


@pytest.mark.covers("nbd/late-write")
@pytest.mark.parametrize("writers", ["many", "one"])
def test_first_write_waits_for_what_an_ended_connection_has_in_the_backend(run, writers):
    """The new connection was open already. With one writer, it ends the old one itself."""

    async def scenario():
        guarded = GuardedExport()
        old, new = guarded.connect(), guarded.connect()
        for each in (old, new):
            each.connection.export = dataclasses.replace(EXPORT, writers=writers)
        await old.client.send(write(0, b"old"))
        await old.held(1)
        if writers == "many":
            old.client.close()
        await new.client.send(write(0, b"new"))
        await eventually(lambda: new.connection.holds_requests, "its write is held")
        await asyncio.sleep(4 * POLL_HELD_S)
        assert new.backend.held == []
        assert old.connection.client_has_left
        old.backend.answer()
        await new.held(1)
        end(guarded, old, new)

    run(scenario())


def test_held_write_of_a_closed_connection_gives_everything_back(run):
    async def scenario():
        guarded = GuardedExport()
        old, new = guarded.connect(), guarded.connect()
        await old.client.send(write(0, b"old"))
        await old.held(1)
        old.client.close()
        await new.client.send(write(0, bytes(4 << 20)))
        await eventually(lambda: new.connection.holds_requests, "its write is held")
        end(guarded, new, old)
        await asyncio.sleep(4 * POLL_HELD_S)
        assert (new.backend.batches, new.budget.used_bytes) == ([], 0)

    run(scenario())


@pytest.mark.parametrize("writers", ["many", "one"])
def test_writer_on_another_server_waits_for_a_writer_that_has_left_or_is_evicted(run, writers):
    async def scenario():
        guarded, cleared = GuardedExport(), []
        old, reader = guarded.connect(), guarded.connect()
        for each in (old, reader):
            each.connection.export = dataclasses.replace(EXPORT, writers=writers)
        await old.client.send(write(0, b"old"))
        await old.held(1)
        if writers == "many":
            old.client.close()
        guarded.barrier.on_foreign_writer(lambda: cleared.append(True))
        assert not cleared and old.connection.client_has_left
        old.backend.answer()
        await eventually(lambda: cleared, "the old writer is finished")
        assert not reader.connection.closed
        end(guarded, old, reader)

    run(scenario())


def test_late_write_of_a_closed_connection_is_dropped_after_a_writer_on_another_server(run):
    async def scenario():
        guarded = GuardedExport()
        old = guarded.connect(tcp=True)
        await works(old)
        guarded.barrier.on_foreign_writer(lambda: None)
        await old.client.send(write(0, b"late"))
        old.client.close()
        await eventually(lambda: old.connection.closed, "it is reset")
        assert old.backend.held == []
        end(guarded, old)

    run(scenario())
