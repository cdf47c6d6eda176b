"""Tests that need a libnbd with extended headers. `test_libnbd_releases.py` runs them."""

import nbd
import pytest

MIB = 1 << 20
HOLE = nbd.STATE_HOLE | nbd.STATE_ZERO


@pytest.fixture
def handle(blank):
    handle = nbd.NBD()
    handle.set_uri_allow_local_file(True)
    for name in blank.contexts:
        handle.add_meta_context(name)
    handle.connect_uri(blank.tcp_uri())
    assert handle.get_extended_headers_negotiated()
    yield handle
    handle.shutdown()


def statuses(call, *arguments):
    found = {}
    call(*arguments, lambda name, _offset, extents, _error: found.update({name: extents}))
    return found


@pytest.mark.parametrize("flags", [0, nbd.CMD_FLAG_PAYLOAD_LEN])
def test_write_needs_no_payload_flag(handle, flags):
    handle.set_strict_mode(0)
    handle.pwrite(b"data", 7, flags | nbd.CMD_FLAG_FUA)
    with pytest.raises(nbd.Error) as raised:
        handle.pwrite(b"x" * MIB, handle.get_size(), flags)
    assert raised.value.errno == "ENOSPC"
    assert handle.pread(4, 7) == b"data"


def test_status_payload_selects_contexts(handle, export):
    handle.pwrite(b"d" * MIB, MIB)
    every = statuses(handle.block_status_64, 2 * MIB, 0)
    assert set(every) == set(export.contexts)
    assert every["base:allocation"] == [(MIB, HOLE), (MIB, 0)]
    for name in export.contexts:
        assert statuses(handle.block_status_filter, 2 * MIB, 0, [name]) == {name: every[name]}


@pytest.mark.parametrize("command", ["trim", "zero"])
def test_one_request_covers_the_whole_export(handle, command):
    size = handle.get_size()
    places = (0, size // 2, size - 4)
    for offset in places:
        handle.pwrite(b"data", offset)
    getattr(handle, command)(size, 0)
    assert [handle.pread(4, offset) for offset in places] == [bytes(4)] * 3
    assert statuses(handle.block_status_64, size, 0)["base:allocation"] == [(size, HOLE)]
    handle.cache(size, 0)
