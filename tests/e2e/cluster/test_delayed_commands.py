"""A volume's name passes to another one between two requests of a command."""

import pytest

from repl.api.unix_http import Connection
from repl.cli.main import main
from repl.messages.errors import NoSuchThing, Refused
from tests.e2e.cluster.test_wastebasket import create
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB
from tests.support.listing import ctl, wait_listed
from tests.support.three_replicas import running_nodes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes():
    with running_nodes(3, cluster=('commands = "/usr/bin"',)) as found:
        yield found


@pytest.fixture
def run_delayed(monkeypatch):
    """Return what runs `replctl`, and calls `meanwhile` just before it sends a verb."""

    def run(node, words, verb, meanwhile):
        send = Connection.request

        def request(connection, method, target, *rest):
            if target.endswith(f"/{verb}"):
                monkeypatch.setattr(Connection, "request", send)
                meanwhile()
            return send(connection, method, target, *rest)

        monkeypatch.setattr(Connection, "request", request)
        return main(["--socket", str(node.control), *words])

    return run


def make(nodes, name):
    """Create a volume on alpha and beta, with the snapshot `good`. Return its primary."""
    primary = nodes[create(nodes["alpha"], name)["primary"]]
    ctl(primary, "snapshot", "create", name, "good")
    return primary


def pass_name_on(nodes, name):
    """Return the primary of a new volume that has got the name."""
    ctl(nodes["alpha"], "rename", name, f"{name}-old")
    primary = make(nodes, name)
    wait_listed(nodes["gamma"], name, lambda volume: volume["level"] == "ok")
    return primary


def test_a_grow_zeroes_nothing_behind_the_next_volume(nodes, run_delayed):
    node = make(nodes, "grown")
    earlier = set(node.backings.glob("grown.*.img"))
    before = {}

    def meanwhile():
        pass_name_on(nodes, "grown")
        (backing,) = set(node.backings.glob("grown.*.img")) - earlier
        with backing.open("ab") as file:
            file.write(b"other data" * 1000)
        before[backing] = backing.read_bytes()

    words = ["volume", "grow", "grown", "16M", f"--overwrite={node.name}", "--confirm=grown"]
    exit_status = run_delayed(node, words, "grow", meanwhile)
    assert all(backing.read_bytes() == data for backing, data in before.items())
    assert exit_status == NoSuchThing.exit_status


@pytest.mark.parametrize("asked", ["alpha", "beta", "gamma"])
def test_a_rollback_leaves_the_next_volume_alone(nodes, run_delayed, asked):
    name = f"on-{asked}"
    make(nodes, name)
    written = {}

    def meanwhile():
        primary = pass_name_on(nodes, name)
        written[primary.name] = steps.write(primary, (0, MIB), volume=name)

    words = ["snapshot", "rollback", name, "good", f"--confirm={name}"]
    exit_status = run_delayed(nodes[asked], words, "snapshot-rollback", meanwhile)
    assert all(steps.read(nodes[node], name) == data for node, data in written.items())
    assert exit_status in (NoSuchThing.exit_status, Refused.exit_status)


def test_a_restore_leaves_the_next_volume_alone(nodes, run_delayed, tmp_path):
    store, key = str(tmp_path / "store"), ["--key-file", str(tmp_path / "key")]
    first = make(nodes, "restored")
    ctl(first, "backup", "init", store, *key)
    ctl(first, "backup", "create", "restored", store, *key)
    written = []

    def meanwhile():
        if pass_name_on(nodes, "restored") is not first:
            ctl(first, "switch", "restored")
        written.append(steps.write(first, (0, MIB), volume="restored"))

    words = ["backup", "restore", store, "latest", "--volume=restored", "--confirm=restored", *key]
    exit_status = run_delayed(first, words, "restore-begin", meanwhile)
    assert [steps.read(first, "restored")] == written
    assert exit_status == NoSuchThing.exit_status


def test_a_restore_of_all_gives_the_next_volume_no_settings(nodes, monkeypatch, tmp_path):
    store, key = str(tmp_path / "store"), ["--key-file", str(tmp_path / "key")]
    node = make(nodes, "offered")
    ctl(node, "set", "offered", "snapshot_before=/usr/bin/true")
    ctl(node, "backup", "init", store, *key)
    backup = ctl(node, "backup", "create", "offered", store, *key)
    ctl(node, "delete", "offered", "--purge", "--confirm=offered")

    def agree(*_arguments):
        wait_listed(node, "offered", lambda volume: volume["level"] == "ok")
        return bool(pass_name_on(nodes, "offered"))

    monkeypatch.setattr("repl.cli.commands.restore_all._agrees", agree)
    main(["--socket", str(node.control), "backup", "restore", store, "--all", backup["id"], *key])
    wait_listed(node, "offered-old", bool)
    assert "snapshot_before" not in wait_listed(node, "offered", bool)["settings"]
