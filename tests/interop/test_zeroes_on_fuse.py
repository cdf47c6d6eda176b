"""WRITE_ZEROES zeroes also where the backing turns a punched hole into a TRIM that does nothing."""

import contextlib
import shlex

import pytest

from nbdserver.protocol import NBD_CMD_FLAG_FUA, NBD_CMD_WRITE_ZEROES
from repl.disk.replica.backing import Backing
from tests.interop.test_tools import fuse_mounted
from tests.nbdserver.raw_client import RawClient, request
from tests.nbdserver.serving import ServerProcess
from tests.support.small_disk import loop_device_on, needs_loop

SIZE_BYTES = 64 << 10


def zero_by_nbdserver(path, folder):
    with ServerProcess(path, folder) as server, RawClient.to_unix(server.socket) as client:
        client.go()
        assert client.ask(request(NBD_CMD_WRITE_ZEROES, 4096, 8192, flags=NBD_CMD_FLAG_FUA)) == 0


def zero_as_repld_does(path, _folder):
    with contextlib.closing(Backing.open(str(path), "r0")) as backing:
        backing.punch(4096, 8192)
        backing.sync()


@pytest.mark.covers("nbd/zeroes-on-fuse")
@pytest.mark.parametrize("zero", [zero_by_nbdserver, zero_as_repld_does])
@pytest.mark.parametrize("backing", ["file", pytest.param("loop device", marks=needs_loop)])
def test_zeroes_reach_a_disk_that_ignores_trims(tmp_path, backing, zero):
    disk, folder = tmp_path / "disk", tmp_path / "mnt"
    disk.write_bytes(b"x" * SIZE_BYTES)
    folder.mkdir()
    name = shlex.quote(str(disk))
    nbdkit = [
        *("nbdkit", "eval", f"get_size=echo {SIZE_BYTES}", "trim=:", "flush=:"),
        f"pread=dd if={name} skip=$4 count=$3 iflag=skip_bytes,count_bytes status=none",
        f"pwrite=dd of={name} seek=$4 oflag=seek_bytes conv=notrunc status=none",
    ]
    with contextlib.ExitStack() as stack:
        path = stack.enter_context(fuse_mounted(folder, "[", *nbdkit, "]"))
        if backing == "loop device":
            path = stack.enter_context(loop_device_on(path))
        zero(path, tmp_path)
        assert disk.read_bytes() == b"x" * 4096 + bytes(8192) + b"x" * (SIZE_BYTES - 12288)
