"""One volume through each feature of a cluster, for nodes that differ in release or interpreter."""

from tests.e2e.snapshots import steps
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import ctl, judge_cluster, wait_all_up, wait_healthy
from tests.support.pair import is_in_sync


def take_tour(nodes, before_return=lambda _node: None):
    """Create, change, snapshot, move, back up and delete a volume on three nodes. Judge its data.

    Alpha and then gamma die as the primary. `before_return` gets each before it starts again.
    """
    alpha, beta, gamma = nodes
    nodes.start()
    wait_all_up(nodes.all)
    ctl(gamma, "create", "db", "8MiB", "--nodes", "alpha,beta")
    ctl(beta, "set", "db", "snapshot_size=64MiB")
    store = (f"{nodes.folder}/store", "--key-file", f"{nodes.folder}/key")
    ctl(alpha, "backup", "init", *store)
    ledger, uris = Ledger(2048, seed=3, block_bytes=4096), [node.uri("db") for node in nodes]
    with RestingClient(ledger, uris, seed=3, depth=2, flush_every=8, reconnect=True) as client:
        client.wait_acknowledged(50)
        ctl(gamma, "snapshot", "create", "db", "early")
        early = steps.read(alpha, "db@early")
        ctl(beta, "move", "db", "--from", "beta", "--to", "gamma")
        _fail_over(alpha, gamma, client, before_return)
        ctl(alpha, "move", "db", "--from", "alpha", "--to", "beta")
        _fail_over(gamma, beta, client, before_return)
    assert not client.error_replies
    judge_cluster(nodes.all, {"db": ledger})
    for maker, reader in ((beta, gamma), (gamma, beta)):
        assert steps.read(maker, "db@early") == early
        backup, image = ctl(maker, "backup", "create", "db", *store)["id"], reader.folder / "image"
        ctl(reader, "backup", "restore", *store, backup, str(image))
        ledger.judge_file(image)
    ctl(alpha, "delete", "db", "--confirm", "db")
    judge_cluster(nodes.all, {})


def _fail_over(primary, heir, client, before_return):
    for node in (primary, heir):
        node.wait_volume(lambda v: not v["failover"]["blockers"], "could fail over", "db")
    assert primary.volume("db")["serving"]
    primary.kill()
    heir.wait_primary("db")
    client.wait_acknowledged(50)
    before_return(primary)
    primary.start()
    primary.wait_volume(lambda v: v["peers"] and is_in_sync(v), "is in sync", "db")
    wait_all_up([primary, heir])
    wait_healthy(primary, "db")
