"""While a client keeps the primary from moving, the status names that client."""

import contextlib
import os

import pytest

from repl.attach.client.connect import dial
from tests.e2e.holder.scene import DEADLINE_S
from tests.e2e.holder.test_catalogue import create
from tests.support.daemon import wait_for
from tests.support.listing import code_of
from tests.support.nodes import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_the_primary_and_the_new_node_name_the_client_and_no_fault_of_tls():
    with Nodes.make(3, tls=True) as nodes:
        primary, _secondary = create(nodes)
        gamma = nodes["gamma"]
        client, _ = dial(str(primary.nbd_socket), "r0", 10)
        name = f"unix pid {os.getpid()}"
        with contextlib.closing(client):
            move = ("move", "r0", "--from", primary.name, "--to", "gamma")
            assert code_of(primary, *move) == "DEMOTE_CLIENTS"
            assert primary.volume()["health"]["cause"] == "handover"
            assert name in primary.ctl("status", "r0").stdout
            wait_for(lambda: name in gamma.volume()["why"], DEADLINE_S, "gamma names the client")
            assert "TLS" not in gamma.ctl("status", "r0").stdout + gamma.ctl_ok("events", "r0")
