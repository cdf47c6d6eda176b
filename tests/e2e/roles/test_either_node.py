"""What an operator sees and may do where either node serves, with real daemons and `replctl`."""

import json
import subprocess
import sys
import urllib.request

import nbd
import pytest

from tests.support.attached import BY_FUSE, attaching_pair, mount_point
from tests.support.daemon import PORTS, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.released import released_tree

ANY = ('export = "any"',)
CRITICAL = 11
#: Connects as the attachments and remote devices of the last release do.
RELEASED_DEVICE = """
import sys
from repl.attach.dialing import dial
dial(sys.argv[1], "r0", 30)
"""


def connected(node):
    client = nbd.NBD()
    client.connect_uri(node.uri())
    return client


def routes(node):
    return [client["route"] for client in node.volume()["forwarding"]["clients"]]


def test_status_and_metrics_follow_a_client_from_no_primary_through_a_switch():
    def has_metric(line):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{port}/metrics") as page:
            return line in page.read().decode()

    with Pair.make((VolumeSpec("r0", 8 << 20, ANY),)) as pair:
        (alpha, beta), port = pair.nodes, PORTS.take()
        beta.write_config(
            beta.config_text().replace("[nbd]", f'metrics = "127.0.0.1:{port}"\n[nbd]')
        )
        pair.start_in_sync(primary=alpha)
        client = connected(beta)
        client.pwrite(b"a" * 512, 0)
        assert beta.volume()["forwarding"]["to"] == "alpha"
        alpha.wait_volume(lambda v: v["forwarding"]["peer_clients"] == 1, "counts the client")
        wait_for(lambda: has_metric('repl_volume_client_routes{route="peer",volume="r0"} 1.0'))

        alpha.ctl_ok("demote", "r0")
        cookie = client.aio_pwrite(nbd.Buffer.from_bytearray(bytearray(b"b" * 512)), 0)
        volume = beta.wait_volume(lambda v: v["waiting_clients"], "says that it waits")
        assert volume["waiting_clients"]["no_primary"] and routes(beta) == ["waiting"]
        assert json.loads(beta.ctl("--json", "status", "--check").stdout)["exit_status"] == CRITICAL
        wait_for(lambda: has_metric('waiting_clients{kind="unrouted",volume="r0"} 1.0'))
        beta.ctl_ok(*volume["next"].split()[1:])
        while not client.aio_command_completed(cookie):
            client.poll(-1)
        assert routes(beta) == ["here"]

        beta.ctl_ok("switch", "r0")
        assert client.pread(512, 0) == b"b" * 512
        assert routes(beta) == ["peer"] and beta.volume()["waiting_clients"] is None


@pytest.mark.slow
def test_device_of_the_last_release_is_served_by_the_primary_only():
    with Pair.make((VolumeSpec("r0", 8 << 20, ANY),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        connected(pair.beta).pread(512, 0)
        said = [
            subprocess.run(
                [sys.executable, "-c", RELEASED_DEVICE, f"127.0.0.1:{node.nbd_port}"],
                cwd=released_tree(),
                capture_output=True,
                text=True,
                check=False,
            ).stderr
            for node in pair.nodes
        ]
        assert said[0] == "" and "alpha" in said[1], "the secondary names its primary"


@pytest.mark.slow
def test_client_of_the_secondary_prevents_a_mount_and_no_demotion():
    with attaching_pair(options=ANY) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        mount = ("mount", "r0", str(mount_point(alpha)), "--mkfs", "ext4", *BY_FUSE)
        client = connected(beta)
        alpha.wait_volume(lambda v: v["forwarding"]["peer_clients"], "counts the client")
        refusal = alpha.ctl(*mount).stderr
        assert "[MOUNT_CLIENTS]" in refusal and "--drop-clients" not in refusal
        client.shutdown()
        alpha.ctl_ok(*mount)
        reader = connected(alpha)
        alpha.ctl_ok("umount", str(mount_point(alpha)), "--demote")
        beta.promote()
        assert reader.pread(2, 1080) == b"\x53\xef"  # ext4's magic number
