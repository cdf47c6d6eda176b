"""The system calls of the hot path behave alike in C and in Python."""

import errno
import mmap
import os
import select
import socket
import time
import types

import pytest

from nbdserver.disk import ring as rings
from nbdserver.linux import _calls, calls


@pytest.fixture(params=["c", "python"])
def version(request):
    if request.param == "c":
        return _calls
    twins = {k.removeprefix("python_"): v for k, v in vars(calls).items() if "python_" in k}
    return types.SimpleNamespace(Queues=calls.PythonQueues, **twins)


@pytest.fixture
def descriptor(tmp_path):
    with open(tmp_path / "file", "w+b") as file:
        yield file.fileno()


def test_the_clock_is_that_since_the_boot(version):
    before_s, now_s = time.clock_gettime(time.CLOCK_BOOTTIME), version.boot_time_s()
    assert before_s - 1e-6 <= now_s <= time.clock_gettime(time.CLOCK_BOOTTIME) + 1e-6


def test_a_range_is_synced_or_its_errno_returned(version, descriptor):
    assert version.sync_range(descriptor, 1 << 62, 1, 1) == 0
    assert version.sync_range(descriptor, 0, 1, 0xFF) == errno.EINVAL


def test_a_size_is_known_or_its_error_raised(version, descriptor):
    os.ftruncate(descriptor, 5 << 30)
    assert version.known_size_bytes(descriptor) == 5 << 30
    with pytest.raises(OSError, match="Bad file"):
        version.known_size_bytes(1 << 20)


def test_pieces_cross_a_socket_and_no_buffer_stays_held(version):
    near, far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    piece, buffer = bytearray(b"bc"), memoryview(bytearray(b"." * 2000))
    with near, far:
        with pytest.raises(BlockingIOError):
            version.receive_into(far.fileno(), 0, 9, buffer)
        assert version.send_pieces(near.fileno(), [b"a", piece, memoryview(b"xd")[1:]]) == 4
        assert version.receive_into(far.fileno(), 1, 4, buffer) == 3
        assert version.receive_into(far.fileno(), 5, 9, buffer) == 1
        assert version.first_bytes(7, buffer) == b".abc.d."
        assert version.send_pieces(near.fileno(), [b"e"] * 1500) == 1024
        with pytest.raises(TypeError):
            version.send_pieces(near.fileno(), [piece, 1])
        far.close()
        with pytest.raises(BrokenPipeError):
            version.send_pieces(near.fileno(), [piece])
    piece.clear()  # this raises while a view of it is held


def test_a_copy_stays_inside_its_target(version):
    target = memoryview(bytearray(b"...."))
    assert version.copy_into(1, target, b"abc") == 4
    with pytest.raises(ValueError, match=r"inside|structures"):
        version.copy_into(2, target, b"xyz")
    assert target == b".abc"


def test_operations_pass_the_queues_for_several_laps(version, descriptor, monkeypatch):
    monkeypatch.setattr(rings, "Queues", version.Queues)
    ring, refusal = rings.open_ring(descriptor, False)
    if ring is None:
        pytest.skip(refusal)
    data = bytearray(os.urandom(1000))

    def run(operations):
        for operation in operations:
            ring.push(*operation)
        assert ring.submit()
        ended = []
        while len(ended) < len(operations):
            assert select.select([ring], [], [], 60)[0]
            ended += ring.reap()
        return dict(ended)

    far, address = 5 << 30, rings.address_of(data)
    for first in range(0, len(data), 100):
        places = range(first, first + 100)
        writes = [(rings.WRITE, far + at, address + at, 1, 1 << 40 | at) for at in places]
        assert run(writes) == {1 << 40 | at: 1 for at in places}
    assert os.pread(descriptor, len(data), far) == data
    others = [(rings.SYNC, 0, 0, 0, 1), (rings.READ, far, 0, 1, 2)]
    assert run(others) == {1: 0, 2: -errno.EFAULT} and ring.reap() == []
    ring.close()
    with pytest.raises(ValueError, match=r"closed|released"):
        ring.reap()


def test_queues_in_c_refuse_a_layout_beyond_their_mapping():
    queues, page = _calls.Queues, mmap.mmap(-1, 4096)
    for layout in ((4096, 0, 0, 0, 1), (0, 0, 0, 4000, 16), (0, 0, 0, 0, 0)):
        with pytest.raises(ValueError, match="layout"):
            queues(0, 0, page, page, calls.Layout(*layout))
    page.close()
