"""The advice about a former volume whose name another one has."""

from types import SimpleNamespace

from repl.api.commands import Adopt, Demote, Release
from repl.api.status import read_volume
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.node.supervisor.catalogue import namesakes
from tests.cli import recorded

DISCARD = "replctl volume adopt r0 --discard"
HANDSHAKE = {"rule": "other-volume", "action": "refuse", "sentence": "Another.", "next": DISCARD}


def volume(**fields):
    return read_volume(recorded.volume(**fields))


def refused():
    peer = recorded.peer(connection_state="refused", last_handshake=HANDSHAKE)
    return volume(peers=[peer], next=DISCARD)


def test_a_renamed_volume_is_told_by_its_new_name():
    problem = namesakes.problem_of(volume(), VolumeEntry(1, "shop", 4096, ()), "beta", [], None)
    assert "was renamed to shop" in problem["why"]


def test_the_advice_unmounts_before_it_detaches():
    mounted = volume(attachment={"device": "/dev/nbd0", "mount_points": ["/srv/db"]})
    steps = namesakes.problem_of(mounted, None, "beta", [], None)["next_steps"]
    commands = [each["command"] for each in steps]
    assert commands[:2] == ["replctl umount /srv/db", "replctl detach r0"]


def test_the_advice_names_the_device_of_a_snapshot():
    device = {"volume": "r0", "snapshot": "monday", "device": "/dev/nbd0", "frozen": ""}
    problem = namesakes.problem_of(volume(snapshot_clients=1), None, "beta", [device], None)
    assert "replctl detach r0@monday" in problem["next"]


def test_the_advice_names_the_node_of_a_holder():
    held = volume(clients=1, holder={"node": "gamma", "number": 1})
    step = namesakes.problem_of(held, None, "beta", [], None)["next_steps"][0]
    assert (step["node"], step["command"]) == ("gamma", "replctl detach r0")


def test_only_a_command_that_ends_its_use_reaches_the_former_volume():
    commands = [Demote(), Adopt(discard=True), Release(node="beta")]
    reached = [namesakes.is_for_former(each, volume(), "beta") for each in commands]
    assert reached == [True, False, False]


def test_a_node_without_etcd_does_not_advise_to_discard_a_replica():
    entry = SimpleNamespace(name="r0", replica_on=lambda node: node)
    assert "--discard" not in str(namesakes.beside_former(refused(), entry, None))


def test_no_node_advises_to_discard_a_replica_because_the_third_is_refused():
    entry = SimpleNamespace(name="r0", replica_on=lambda node: node)
    status = volume(replicas={"third": refused()["peers"][0] | {"name": "gamma"}})
    assert "--discard" not in str(namesakes.beside_former(status, entry, None))


def test_a_replica_of_the_same_entry_with_other_data_may_still_be_discarded():
    entry = SimpleNamespace(name="r0", placed=(), replica_on=lambda node: node)
    view = SimpleNamespace(report_of=lambda _name, _replica: "its report")
    assert namesakes.beside_former(refused(), entry, view)["next"] == DISCARD
