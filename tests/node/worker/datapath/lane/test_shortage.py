"""A shortage turns neither the lane nor io_uring off, and never has a sync repeated."""

import dataclasses
import errno
import os

import pytest

from nbdserver.disk import ring
from repl.lane import _native
from repl.node.worker.datapath.lane import share
from tests.fuzz.lane.client import FLUSH, read, write
from tests.fuzz.lane.pair import Pair, Setup, run_pair
from tests.support.failing_disk import FailingDisk


def failing_once(call, error):
    """Return a stand-in for `call`, and a list that is empty once it has raised the error."""
    errors = [error]

    def stand_in(*arguments):
        if errors:
            raise errors.pop()
        return call(*arguments)

    return stand_in, errors


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    with FailingDisk.make(tmp_path_factory.mktemp("disk")) as made:
        yield made


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENOMEM])
def test_the_lane_is_made_when_a_shortage_has_passed(monkeypatch, number):
    stand_in, errors = failing_once(_native.Lane, OSError(number, os.strerror(number)))
    monkeypatch.setattr(_native, "Lane", stand_in)
    monkeypatch.setattr(share, "SHORTAGE_REST_S", 0.01, raising=False)

    async def scenario(pair: Pair) -> None:
        client = pair.client()
        while errors:
            assert (await pair.ask(client, read(0))).has_succeeded
        assert pair.alpha.engine.lane.unavailable is None
        await pair.warm_up(client)
        assert pair.alpha.share.carried

    run_pair(Setup(), scenario)


def test_io_uring_is_used_after_a_passing_shortage(monkeypatch):
    stand_in, _errors = failing_once(ring._set_up_uring, OSError(errno.ENOMEM, "no memory"))
    monkeypatch.setattr(ring, "_set_up_uring", stand_in)
    opened, refusal = ring.open_ring(0, False)
    assert (opened and opened.name, refusal) == ("io_uring", "")
    opened.close()


@pytest.mark.parametrize("uses_lane", [True, False])
def test_a_sync_that_lacked_memory_fails_the_replica(disk, uses_lane):
    async def scenario(pair: Pair) -> None:
        client = pair.client()
        await pair.warm_up(client)
        pair.alpha.engine.lane.is_enabled = uses_lane
        assert (await pair.ask(client, write(0, bytes(range(256)) * 16))).has_succeeded
        disk.fail_once("sync", errno.ENOMEM)  # a second sync would succeed
        await pair.ask(client, FLUSH)
        await pair.until(lambda: pair.alpha.volume.failed, "the replica fails")

    run_pair(dataclasses.replace(Setup(), disks={"alpha": disk.mount}), scenario)
