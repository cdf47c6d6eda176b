"""A volume in the files of two nodes, which one of them acquires by the control API."""

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, Release
from repl.vocabulary.errors import ReplError
from tests.e2e.holder.scene import DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.support import libnbd
from tests.support.attached import BY_FUSE, refusal
from tests.support.daemon import VolumeSpec, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def code_of(node, command):
    with pytest.raises(ReplError) as refused:
        Client(str(node.control)).run(command, "r0")
    return refused.value.code


@pytest.mark.parametrize(("tls", "export"), [(True, "primary"), (False, "any")])
def test_a_holder_shuts_other_clients_out_and_follows_the_primary_to_its_own_node(tls, export):
    nbd = libnbd.load()
    with attaching_nodes(2, tls=tls) as nodes:
        nodes.share(*nodes, VolumeSpec(options=(f'export = "{export}"',)))
        nodes.start()
        primary, holder = wait_ready(*nodes)
        api = Client(str(holder.control))
        client = nbd.NBD()
        client.connect_uri((holder if export == "any" else primary).uri())
        client.pwrite(bytes(512), 0)
        primary.wait_volume(
            lambda v: v["clients"] or v["forwarding"]["peer_clients"], "the client is counted"
        )
        assert code_of(holder, Acquire(node="nobody")) == "NO_SUCH_PEER"
        assert code_of(holder, Acquire(node=holder.name)) == "VOLUME_HELD"
        assert api.run(Acquire(node=holder.name, force=True), "r0")["number"] == 1
        assert api.run(Acquire(node=holder.name, force=True), "r0")["number"] == 1
        for node in nodes:
            with pytest.raises(nbd.Error):
                nbd.NBD().connect_uri(node.uri())
        assert refusal(primary, "attach", "r0")["code"] == "VOLUME_HELD"

        device = holder.ctl_ok("attach", "r0", *BY_FUSE).strip()
        with DeviceWriter(device, 1) as writer:
            writer.wait_acknowledged(64)
            for _ in range(2):
                holder.ctl_ok("switch", "r0")
                writer.wait_acknowledged()
                wait_ready(*nodes)
            assert primary.volume()["holder"] == {"node": holder.name, "number": 2}
            for _ in range(2):
                api.run(Release(node=holder.name), "r0")
            wait_for(lambda: writer.error, DEADLINE_S, "the device fails")
        with pytest.raises(nbd.Error):
            client.pwrite(b"x" * 512, 0)
        client = nbd.NBD()
        client.connect_uri(holder.uri() if export == "any" else primary.uri())
        writer.ledger.judge_or_raise(lambda block: client.pread(4096, block * 4096), "the export")
