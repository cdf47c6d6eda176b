"""A Linux guest under each release's QEMU keeps every synced file through a failover."""

import pytest

from tests.e2e.emulated import EmulatedMachine
from tests.support.daemon import wait_for
from tests.support.etcd import Voters, wait_ready
from tests.support.pair import Pair

FILE_BYTES, REST_S, PROGRESS_FILES = 8 << 10, 0.02, 20


def wait_progress(guest):
    goal = guest.ask("written")[0] + PROGRESS_FILES
    wait_for(lambda: guest.ask("written")[0] >= goal, what="the guest syncs more files")


@pytest.mark.covers("nbd/extended-client", "nbd/qemu-reconnect")
def test_guest_writes_through_a_failover(suite, run_tool, tmp_path_factory):
    folder = tmp_path_factory.mktemp("guest")
    image, address = folder / "image", folder / "service.sock"
    with Voters.make() as voters, Pair.make() as pair:
        voters.serve(pair, lease_s=2)
        pair.start()
        first = wait_ready(pair)
        second = pair.other(first)
        address.symlink_to(first.nbd_socket)
        run_tool("mkfs.ext4", "-q", image, "64M")
        run_tool("qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", image, first.uri())
        disk = f"driver=nbd,node-name=disk,server.type=unix,server.path={address},export=r0"
        options = ("-blockdev", f"{disk},reconnect-delay=120", "-device", "virtio-blk,drive=disk")
        with EmulatedMachine.boot(folder, options) as guest:
            version = guest.monitor("query-version")["qemu"]["major"]
            assert version == {"bookworm": 7, "trixie": 10}[suite]
            guest.ask("mount", "/dev/vda", "/mnt", "ext4")
            guest.ask("start_writing", "/mnt", FILE_BYTES, REST_S)
            wait_progress(guest)
            assert wait_ready(pair) is first
            first.kill()
            second.wait_primary()
            address.unlink()
            address.symlink_to(second.nbd_socket)
            wait_progress(guest)
            assert not guest.ask("stop_writing")[1]
            guest.ask("unmount", "/mnt")
            guest.ask("mount", "/dev/vda", "/mnt", "ext4")
            assert guest.ask("damaged", "/mnt") == []
            guest.ask("unmount", "/mnt")
            assert "I/O error" not in guest.ask("kernel_log")
        first.start()
        pair.wait_in_sync()
        both = ("-f", "raw", "-F", "raw", second.uri(), first.backing())
        run_tool("qemu-img", "compare", "-U", *both)
        run_tool("e2fsck", "-fn", first.backing())
