"""Groups of connections, each of which has one writer and can be dismissed by itself."""

import dataclasses

from tests.nbdserver.guarded_export import GuardedExport, works
from tests.nbdserver.held_backend import EXPORT, Served
from tests.nbdserver.ordering.test_write_barrier import end
from tests.nbdserver.raw_client import write


def connect(guarded, group):
    served = Served(start=False)
    served.connection.export = dataclasses.replace(EXPORT, writers="one")
    guarded.barrier.begin(served.connection, group)
    return served


def test_a_new_writer_evicts_only_the_writer_of_its_own_group(run):
    async def scenario():
        guarded = GuardedExport()
        source = connect(guarded, "source")
        old = connect(guarded, "target")
        new = connect(guarded, "target")
        for each in (old, source, new, source):
            await works(each)
        assert old.connection.closed
        end(guarded, source, old, new)

    run(scenario())


def test_a_dismissal_ends_with_the_last_request_of_its_group(run):
    async def scenario():
        guarded = GuardedExport()
        staying = connect(guarded, "source")
        busy = connect(guarded, "target")
        idle = connect(guarded, "target")
        await busy.client.send(write(0, b"x"))
        await busy.held(1)
        reports = []
        guarded.barrier.dismiss("target", "a test", lambda: reports.append("done"))
        assert busy.connection.closed and idle.connection.closed
        await works(staying)
        assert not reports
        busy.backend.answer()
        assert reports == ["done"]
        end(guarded, staying, busy, idle)

    run(scenario())


def test_a_dismissal_of_a_group_without_connections_ends_at_once(run):
    async def scenario():
        reports = []
        GuardedExport().barrier.dismiss("target", "a test", lambda: reports.append("done"))
        assert reports == ["done"]

    run(scenario())
