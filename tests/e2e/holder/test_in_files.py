"""A volume in the files of two nodes, which one of them acquires by the control API."""

import json
import socket

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, Release
from repl.link import preamble
from repl.messages.errors import ReplError
from repl.system.tls.files import TlsFiles, make_context
from tests.e2e.holder.scene import DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.support import libnbd
from tests.support.attached import BY_FUSE, BY_NBDFUSE, mount_point, refusal
from tests.support.daemon import VolumeSpec, wait_for

pytestmark = pytest.mark.slow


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

        device = holder.ctl_ok("attach", "r0", *(BY_FUSE if tls else BY_NBDFUSE)).strip()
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


def reply_to(node, sender, certificate, ticket):
    """Return what the node's peer port answers to a device; None if it closes the connection."""
    names = (f"{certificate}.crt", f"{certificate}.key", "ca.crt")
    context = make_context(TlsFiles(*(str(node.tls_folder / it) for it in names)), server=False)
    with socket.create_connection(("127.0.0.1", node.peer_port), DEADLINE_S) as sock:
        sock.sendall(preamble.encode(preamble.Preamble("r0", sender, node.name, True, device=True)))
        if not sock.recv(1):
            return None
        with context.wrap_socket(sock) as secured, secured.makefile("rb") as stream:
            try:
                secured.sendall(ticket.encode() + b"\n")
                return json.loads(stream.readline() or "null")
            except OSError:
                return None


def test_only_the_holder_with_its_certificate_and_its_ticket_is_admitted():
    with attaching_nodes(2) as nodes:
        nodes.share(*nodes)
        nodes.start()
        primary, holder = wait_ready(*nodes)
        me, other = holder.name, primary.name
        ticket = Client(str(primary.control)).run(Acquire(node=me), "r0")["ticket"]
        assert reply_to(primary, me, other, ticket) is None
        assert reply_to(primary, "nobody", me, ticket) is None
        assert reply_to(primary, me, me, "x" * 5000) is None
        assert reply_to(primary, me, me, "ünknown")["error"]["code"] == "HOLD_LOST"
        assert reply_to(primary, other, other, ticket)["error"]["code"] == "HOLD_LOST"
        assert reply_to(holder, me, me, ticket)["error"]["code"] == "NOT_PRIMARY"
        assert reply_to(primary, me, me, ticket)["ticket"] == ticket


def test_a_volume_with_a_mount_in_start_is_never_acquired():
    with attaching_nodes(2, tls=False) as nodes:
        start = f'start = ["mount:{mount_point(nodes["alpha"])}"]'
        nodes.share(*nodes, VolumeSpec(options=(start,)))
        nodes.start()
        for node in nodes:
            assert code_of(node, Acquire(node="beta", force=True)) == "VOLUME_HELD"
