"""What real voters log through their unit while a machine is off."""

import re
import socket
import ssl
import urllib.request

import pytest

from repl.cluster.setup.description import VOTER_CLIENT_PORT, VOTER_PEER_PORT
from tests.e2e.cluster.trial import NAMES
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow


def failed_messages(trial, address):
    """Return how many messages this voter could not send to others."""
    voters = trial.directory / "voters"
    context = ssl.create_default_context(cafile=voters / "ca.crt")
    context.load_cert_chain(voters / "alpha.crt", voters / "alpha.key")
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    url = f"https://{address}:{VOTER_CLIENT_PORT}/metrics"
    with urllib.request.build_opener(*handlers).open(url, timeout=5) as answer:
        page = answer.read().decode()
    counts = re.findall(r"^etcd_network_peer_sent_failures_total\S* (\d+)$", page, re.MULTILINE)
    return sum(map(int, counts))


def test_leader_logs_few_of_the_heartbeats_that_it_drops_for_a_machine_that_is_off(trial):
    trial.uses_voter_unit = True
    for name in NAMES:
        trial.join(name, daemon=False)
    trial.wait_voters(trial.addresses)
    trial.kill("witness")
    # A machine that is off refuses no connection. It leaves each one unanswered.
    with socket.create_server((trial.addresses[2], VOTER_PEER_PORT)):
        wait_for(lambda: sum(failed_messages(trial, each) for each in trial.addresses[:2]) > 200)
    log = "".join((trial.folder / f"{name}-voter.log").read_text() for name in NAMES[:2])
    assert 0 < log.count("sending buffer is full") < 30
