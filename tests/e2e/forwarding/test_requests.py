"""What a forwarded client can do, what happens without a primary, and what it may cost."""

import subprocess
from pathlib import Path

import pytest

from tests.e2e.failover_checks import events
from tests.e2e.forwarding.riding import SIZE_BYTES, act, connected, forwarding, wait_route
from tests.support import libnbd
from tests.support.attached import BY_FUSE, attaching_pair, mount_point
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.released import released_tree


def extents(handle):
    found = {}
    handle.block_status(SIZE_BYTES, 0, lambda name, _at, flat, _e: found.update({name: flat}))
    return found


def chunks(handle, length, offset):
    found = []
    handle.pread_structured(
        length, offset, lambda data, at, kind, _e: found.append((at, len(data), kind))
    )
    return found


def test_every_command_gets_the_same_reply_on_either_node(pair):
    nbd = libnbd.load()
    pair.start_in_sync(primary=pair.alpha)
    direct = connected(pair.alpha.uri(), "base:allocation")
    forwarded = connected(pair.beta.tcp_uri(), "base:allocation", "x-repl:out-of-sync:alpha")
    data = bytes(range(256)) * (9 * MIB // 256)
    forwarded.pwrite(data, MIB + 1, nbd.CMD_FLAG_FUA)
    forwarded.trim(MIB, 2 * MIB)
    forwarded.zero(MIB, 4 * MIB, nbd.CMD_FLAG_NO_HOLE)
    forwarded.cache(MIB, 0)
    forwarded.flush()
    expected = bytearray(SIZE_BYTES)
    expected[MIB + 1 : MIB + 1 + len(data)] = data
    expected[2 * MIB : 3 * MIB] = expected[4 * MIB : 5 * MIB] = bytes(MIB)
    for handle in (direct, forwarded):
        assert handle.pread(SIZE_BYTES, 0) == expected
    assert pair.beta.backing().read_bytes() == expected
    status = extents(forwarded)
    assert status.pop("x-repl:out-of-sync:alpha") == [SIZE_BYTES, 0]
    assert status == extents(direct) and len(status["base:allocation"]) > 2
    assert chunks(forwarded, MIB, 0) == [(0, MIB, nbd.READ_HOLE)]
    assert chunks(forwarded, 2 * MIB, 0) == chunks(direct, 2 * MIB, 0)

    def fast_zero(handle):
        with pytest.raises(nbd.Error) as refused:
            handle.zero(MIB, 0, nbd.CMD_FLAG_FAST_ZERO | nbd.CMD_FLAG_NO_HOLE)
        return refused.value.errno

    assert fast_zero(forwarded) == fast_zero(direct) == "ENOTSUP"
    assert pair.alpha.volume()["forwarding"]["peer_clients"] == 1


def resident_bytes(pid):
    with open(f"/proc/{pid}/statm") as file:
        return int(file.read().split()[1]) * 4096


def test_without_a_primary_requests_wait_within_the_limits(pair):
    nbd, beta = libnbd.load(), pair.beta
    beta.write_config(beta.config_text() + '\n[nbd.limits]\nin_flight_bytes = "32MiB"\n')
    pair.start_in_sync(primary=pair.alpha)
    handle = connected(beta.uri())
    handle.pwrite(bytes(512), 0)
    act(pair.alpha, "demote")
    before_bytes = resident_bytes(beta.worker_pid())
    buffers = [nbd.Buffer.from_bytearray(bytearray([number]) * MIB) for number in (1, 2)]
    cookies = [handle.aio_pwrite(buffers[number == 199], 0) for number in range(200)]

    def is_full():
        for _ in range(100):
            if not handle.poll(10):
                break
        return forwarding(beta)["kept_bytes"] == 32 * MIB

    wait_for(is_full, what="the limit is reached")
    status = beta.wait_volume(lambda v: v["waiting_clients"], "says that a client waits")
    assert status["waiting_clients"]["no_primary"] and status["forwarding"]["route"] == "waiting"
    assert is_full() and handle.aio_in_flight() == 200
    assert resident_bytes(beta.worker_pid()) - before_bytes < 48 * MIB
    act(pair.alpha, "promote")
    while handle.aio_in_flight():
        handle.poll(-1)
    assert all(handle.aio_command_completed(cookie) for cookie in cookies)
    assert handle.pread(MIB, 0) == bytes([2]) * MIB
    assert wait_route(beta, "peer")["kept_bytes"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("code", ["PEER_TOO_OLD", "EXPORT_DIFFERS"])
def test_peer_without_a_gateway_is_named_in_the_refusal(pair, code):
    alpha, beta = pair.nodes
    beta.volumes = (VolumeSpec("r0", SIZE_BYTES),)
    if code == "PEER_TOO_OLD":
        beta.root = released_tree()
    beta.write_config()
    pair.start_in_sync(primary=alpha)
    refusal = forwarding(alpha)["refusal"]
    assert refusal["code"] == code and "beta" in refusal["why"]
    assert "FORWARDING_REFUSED" in events(alpha)
    handle = connected(alpha.uri())
    handle.pwrite(b"x" * 512, 0)
    assert "[DEMOTE_CLIENTS]" in alpha.ctl("demote", "r0").stderr
    act(alpha, "demote", drop_clients=True)
    alpha.wait_volume(lambda v: v["forwarding"]["closed_total"] == {"cannot-forward": 1}, "closed")
    beta.promote()
    command = ["qemu-io", "-f", "raw", "-c", "read 0 512", alpha.uri()]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert refused.returncode and refusal["why"] in refused.stderr


@pytest.mark.slow
def test_a_mount_is_cut_off_and_never_forwarded():
    with attaching_pair(options=('export = "any"',)) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync()
        here = str(mount_point(alpha))
        alpha.ctl_ok("mount", "r0", here, "--promote", "--mkfs", "ext4", *BY_FUSE)
        assert here in Path("/proc/thread-self/mounts").read_text()
        rider = connected(alpha.uri())
        assert "[DEMOTE_CLIENTS]" in alpha.ctl("demote", "r0").stderr
        assert beta.ctl("attach", "r0", *BY_FUSE).returncode
        act(alpha, "demote", drop_clients=True)
        act(beta, "promote")
        assert rider.pread(2, 1080) == b"\x53\xef"  # ext4's magic number
        mounts = Path("/proc/thread-self/mounts")
        wait_for(lambda: here not in mounts.read_text(), what="the device is cut off")
        assert [each["primary_only"] for each in forwarding(alpha)["clients"]] == [False]


@pytest.mark.slow
def test_one_writer_holds_across_the_nodes():
    options = ('export = "any"', 'writers = "one"')
    with Pair.make((VolumeSpec("r0", SIZE_BYTES, options),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        previous = None
        for number, node in enumerate((pair.alpha, pair.beta, pair.alpha)):
            handle = connected(node.uri())
            handle.pwrite(bytes([number]) * 512, 0)
            if previous is not None:
                with pytest.raises(libnbd.load().Error):
                    previous.pwrite(b"old!" * 128, 0)
            assert handle.pread(512, 0) == bytes([number]) * 512
            previous = handle


@pytest.mark.slow
def test_first_writes_of_dead_clients_do_not_wait_for_each_other(pair):
    for node in pair.nodes:
        node.write_config(node.config_text() + "\n[nbd.limits]\nleave_s = 3600\n")
    pair.start_in_sync()
    for node in pair.nodes:
        command = ["qemu-io", "-f", "raw", "-c", "write -P 1 0 512", node.uri()]
        with subprocess.Popen(command) as client:
            try:
                node.wait_volume(lambda v: v["forwarding"]["kept_requests"], "keeps the write")
            finally:
                client.kill()
    act(pair.alpha, "promote")
    for node in pair.nodes:
        node.wait_volume(lambda v: not v["clients"], "has finished the client", deadline_s=15)
