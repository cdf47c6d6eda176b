"""The Controller service on three real nodes. Every call is made twice."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.api.client import Client
from repl.api.cluster_commands import ClusterCreate
from repl.csi.cluster import ANYWHERE, DRIVER_NAME, NODE_KEY
from repl.node.supervisor.catalogue import stored
from tests.e2e.cluster.test_commands import DATA, first_read, transfer
from tests.e2e.csi import sidecar_requests as sent
from tests.e2e.csi.sidecar_requests import requirement, shipped_class
from tests.support.csi import BLOCK, EXT4, driver_on
from tests.support.daemon import MIB, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.listing import ctl, listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.three_replicas import wait_three

pytestmark = [pytest.mark.timeout(600)]
SIZE = {"required_bytes": 8 * MIB}


@pytest.fixture(scope="module")
def nodes():
    with Nodes.make(3, lease_s=2.0) as made:
        made.start()
        wait_all_up(made.all)
        yield made


@pytest.fixture(scope="module")
def driver(nodes):
    with driver_on(nodes["gamma"]) as made:
        yield made


def order(name, **fields):
    return {"name": name, "capacity_range": SIZE, "volume_capabilities": [BLOCK]} | fields


def twice(call, **fields):
    """Make a call twice at once, and return the response that both get."""
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda _: call(**fields), range(2))
    assert first == second
    return first


def test_a_volume_begins_on_its_pods_node_grows_and_goes(nodes, driver):
    wanted = requirement(shipped_class(), ANYWHERE | {NODE_KEY: "beta"})
    fields = order("a", parameters={"snapshots.daily": "7"}, accessibility_requirements=wanted)
    volume = twice(driver.until_done, method="CreateVolume", **fields).volume
    assert (volume.volume_id, volume.capacity_bytes) == ("a", 8 * MIB)
    assert [dict(each.segments) for each in volume.accessible_topology] == [ANYWHERE]
    found = listed(nodes["alpha"], "a")
    assert (found["primary"], found["settings"]) == ("beta", {"snapshots": {"daily": 7}})
    for other in (
        {"capacity_range": {"required_bytes": 9 * MIB}},
        {"parameters": {"spin": "false"}},
    ):
        assert driver.status("CreateVolume", **fields | other) == "ALREADY_EXISTS"
    shared = BLOCK | {"access_mode": {"mode": 5}}
    for capability, is_confirmed in ((BLOCK, True), (shared, False)):
        answer = driver.ValidateVolumeCapabilities(volume_id="a", volume_capabilities=[capability])
        assert answer.HasField("confirmed") == is_confirmed
    for size_bytes in (16 * MIB, 12 * MIB):
        larger = {"volume_id": "a", "capacity_range": {"required_bytes": size_bytes}}
        assert twice(driver.ControllerExpandVolume, **larger).capacity_bytes == 16 * MIB
    wait_for(lambda: driver.ControllerGetVolume(volume_id="a").volume.capacity_bytes == 16 * MIB)
    assert "a" in [each.volume.volume_id for each in driver.ListVolumes().entries]
    twice(driver.until_done, method="DeleteVolume", volume_id="a")
    assert listed(nodes["alpha"], "a") is None


def test_each_wrong_request_has_its_code_and_makes_nothing(nodes, driver):
    huge = {"required_bytes": 60 << 40}
    elsewhere = {"requisite": [{"segments": {"zone": "moon"}}]}
    used = {"volume_id": "none", "volume_capability": EXT4}
    for method, fields, status in (
        ("CreateVolume", order("x", parameters={"cache": "maybe"}), "INVALID_ARGUMENT"),
        ("CreateVolume", order("x", capacity_range=huge), "RESOURCE_EXHAUSTED"),
        ("CreateVolume", order("x", accessibility_requirements=elsewhere), "RESOURCE_EXHAUSTED"),
        *(
            ("CreateVolume", order("x", volume_content_source=source), "NOT_FOUND")
            for source in ({"snapshot": {"snapshot_id": "no"}}, {"volume": {"volume_id": "../a"}})
        ),
        ("ControllerPublishVolume", used | {"node_id": "alpha"}, "NOT_FOUND"),
        ("ControllerExpandVolume", {"volume_id": "none", "capacity_range": SIZE}, "NOT_FOUND"),
        ("ControllerGetVolume", {"volume_id": "none"}, "NOT_FOUND"),
        ("CreateSnapshot", {"source_volume_id": "none", "name": "s"}, "NOT_FOUND"),
        ("NodeStageVolume", used | {"staging_target_path": "/none"}, "NOT_FOUND"),
        ("NodeStageVolume", used | {"staging_target_path": "none"}, "INVALID_ARGUMENT"),
        ("NodeGetVolumeStats", {"volume_id": "none", "volume_path": "/"}, "NOT_FOUND"),
        ("ListVolumes", {"starting_token": "7"}, "ABORTED"),
        ("DeleteVolume", {"volume_id": "../none"}, "OK"),
        ("DeleteSnapshot", {"snapshot_id": "none"}, "OK"),
        ("ControllerUnpublishVolume", {"volume_id": "none", "node_id": "alpha"}, "OK"),
    ):
        assert driver.status(method, **fields) == status, (method, fields)
    assert listed(nodes["alpha"], "x") is None
    room = driver.GetCapacity()
    assert room.available_capacity > room.maximum_volume_size.value > 0
    assert not driver.GetCapacity(accessible_topology={"segments": {NODE_KEY: "no"}}).ListFields()[
        1:
    ]


def provision(driver, claim, source=None):
    """Create a claim's volume for a pod on alpha, and return the PersistentVolume's `spec`."""
    request = sent.create_volume(claim, shipped_class(), ANYWHERE | {NODE_KEY: "alpha"}, source)
    volume = twice(driver.until_done, method="CreateVolume", **request).volume
    assert volume.capacity_bytes >= request["capacity_range"]["required_bytes"]
    assert volume.HasField("content_source") == (source is not None)
    return sent.persistent_volume(claim, shipped_class(), DRIVER_NAME, volume)


@pytest.mark.slow
def test_the_sidecars_requests_take_a_claim_through_its_whole_life(nodes, driver):
    room = driver.GetCapacity(**sent.get_capacity(shipped_class(), ANYWHERE | {NODE_KEY: "alpha"}))
    assert room.maximum_volume_size.value > 8 * MIB
    volume = provision(driver, sent.new_claim("data-db.example-0", "5M"))
    name = volume["csi"]["volumeHandle"]
    assert listed(nodes["alpha"], name)["primary"] == "alpha"
    assert "default/data-db.example-0" in nodes["alpha"].ctl_ok("list")
    transfer(nodes["alpha"], name, DATA)
    driver.until_done("ControllerPublishVolume", **sent.publish(volume, "alpha"))
    wait_for(lambda: driver.ListVolumes().entries[0].status.published_node_ids == ["alpha"])
    grown = driver.until_done("ControllerExpandVolume", **sent.expand(name, "9M"))
    assert grown.capacity_bytes >= 9_000_000
    driver.until_done("ControllerUnpublishVolume", **sent.unpublish(volume, "alpha"))
    snapshot_id = driver.until_done(
        "CreateSnapshot", **sent.create_snapshot(name)
    ).snapshot.snapshot_id
    assert driver.ListSnapshots(snapshot_id=snapshot_id).entries[0].snapshot.ready_to_use
    for source in ({"snapshot": {"snapshot_id": snapshot_id}}, {"volume": {"volume_id": name}}):
        copy = provision(driver, sent.new_claim("copy", "9Mi"), source)["csi"]["volumeHandle"]
        assert transfer(nodes[listed(nodes["alpha"], copy)["primary"]], copy) == DATA
        driver.until_done("DeleteVolume", volume_id=copy)
    driver.until_done("DeleteSnapshot", snapshot_id=snapshot_id)
    driver.until_done("DeleteVolume", volume_id=name)


@pytest.mark.slow
def test_the_resizer_may_give_up_a_size_that_does_not_fit(nodes, driver):
    name = provision(driver, sent.new_claim("typo"))["csi"]["volumeHandle"]
    wait_for(lambda: listed(nodes["alpha"], name)["in_sync"])
    status = driver.status("ControllerExpandVolume", **sent.expand(name, "60Ti"))
    grown = driver.until_done("ControllerExpandVolume", **sent.expand(name, "16Mi"))
    driver.until_done("DeleteVolume", volume_id=name)
    assert status not in ("OK", *sent.MAY_STILL_EXPAND)
    assert grown.capacity_bytes == 16 * MIB


@pytest.mark.slow
def test_a_snapshot_has_one_source_and_keeps_it_from_being_deleted(nodes, driver):
    driver.until_done("CreateVolume", **order("b"))
    fields = {"source_volume_id": "b", "name": "some name"}
    snapshot = twice(driver.until_done, method="CreateSnapshot", **fields).snapshot
    assert (
        snapshot.ready_to_use and snapshot.size_bytes == 8 * MIB and snapshot.creation_time.seconds
    )
    clone = order("c", volume_content_source={"volume": {"volume_id": "b"}})
    volume = twice(driver.until_done, method="CreateVolume", **clone).volume
    assert volume.content_source.volume.volume_id == "b"
    assert "clone" not in nodes["alpha"].ctl_ok("snapshot", "list", "b")
    assert driver.status("CreateSnapshot", **fields | {"source_volume_id": "c"}) == "ALREADY_EXISTS"
    for query, count in (
        ({}, 1),
        ({"snapshot_id": snapshot.snapshot_id}, 1),
        ({"snapshot_id": "b@none"}, 0),
        ({"source_volume_id": "c"}, 0),
    ):
        assert [each.snapshot for each in driver.ListSnapshots(**query).entries] == [
            snapshot
        ] * count
    small = order("d", capacity_range={"limit_bytes": MIB})
    source = {"snapshot": {"snapshot_id": snapshot.snapshot_id}}
    assert driver.status("CreateVolume", **small, volume_content_source=source) == "OUT_OF_RANGE"
    assert driver.status("DeleteVolume", volume_id="b") == "FAILED_PRECONDITION"
    twice(driver.DeleteSnapshot, snapshot_id=snapshot.snapshot_id)
    for name in "bc":
        driver.DeleteVolume(volume_id=name)


@pytest.mark.slow
def test_one_node_has_a_volume_and_the_primary_follows_it(nodes, driver):
    driver.until_done("CreateVolume", **order("e"))
    found = wait_for(lambda: (found := listed(nodes["alpha"], "e"))["level"] == "ok" and found)
    first, (second,) = found["primary"], set(found["nodes"]) - {found["primary"]}
    fields = {"volume_id": "e", "volume_capability": BLOCK}
    twice(driver.ControllerPublishVolume, **fields, node_id=second)
    wait_for(
        lambda: [listed(nodes["alpha"], "e")[key] for key in ("primary", "holder")] == [second] * 2
    )
    assert driver.status("ControllerPublishVolume", **fields, node_id="none") == "NOT_FOUND"
    driver.ControllerUnpublishVolume(volume_id="e", node_id=first)
    assert (
        driver.status("ControllerPublishVolume", **fields, node_id=first) == "FAILED_PRECONDITION"
    )
    assert driver.status("DeleteVolume", volume_id="e") == "FAILED_PRECONDITION"
    twice(driver.ControllerUnpublishVolume, volume_id="e", node_id=second)
    driver.ControllerPublishVolume(**fields, node_id=first)
    driver.ControllerUnpublishVolume(volume_id="e")
    driver.DeleteVolume(volume_id="e")


@pytest.mark.slow
def test_a_repeated_call_keeps_a_creation_from_expiring_while_a_node_is_down(nodes, driver):
    alpha, beta, _gamma = nodes

    def ordered_s():
        (path,) = alpha.folder.rglob("catalogue.json")
        entries = stored.load(str(path.parent)).volumes
        return next((each.creation.began_s for each in entries if each.name == "late"), 0)

    wait_all_up([alpha, beta])
    ctl(alpha, "node", "drain", "gamma")  # so that no other node can take beta's place
    beta.kill()  # it still counts as up
    first = ClusterCreate(name="late", size_bytes=8 * MIB, nodes="alpha,beta", wait_s=0)
    Client(str(alpha.control)).run(first)
    first_s = wait_for(ordered_s)
    wait_for(
        lambda: (
            driver.status("CreateVolume", **order("late")) == "ABORTED" and ordered_s() > first_s
        ),
        what="the order is renewed",
    )
    beta.start()
    driver.until_done("CreateVolume", **order("late"))
    driver.DeleteVolume(volume_id="late")
    ctl(alpha, "node", "resume", "gamma")


@pytest.mark.slow
def test_a_claim_whose_node_has_just_died_is_placed_again_under_a_new_id(nodes, driver):
    alpha, beta, _gamma = nodes
    wait_all_up(nodes.all)
    beta.kill()  # it still counts as up
    first = ClusterCreate(name="again", size_bytes=8 * MIB, nodes="beta,alpha", wait_s=0)
    first_id = Client(str(alpha.control)).run(first)["entry"]["id"]
    wanted = requirement(shipped_class(), ANYWHERE | {NODE_KEY: "beta"})
    driver.until_done("CreateVolume", **order("again", accessibility_requirements=wanted))
    found = listed(alpha, "again")
    assert found["id"] != first_id and sorted(found["nodes"]) == ["alpha", "gamma"]
    beta.start()
    wait_all_up(nodes.all)
    assert "again" not in [each["name"] for each in beta.status()["volumes"]]
    driver.DeleteVolume(volume_id="again")


@pytest.mark.slow
def test_the_replica_that_a_dead_node_had_made_never_serves_the_new_volume(nodes, driver):
    alpha, beta, gamma = nodes
    wait_all_up(nodes.all)
    alpha.freeze()  # so that the creation cannot finish
    Client(str(gamma.control)).run(
        ClusterCreate(name="left", size_bytes=8 * MIB, nodes="beta,alpha", wait_s=0)
    )
    wait_for(lambda: beta.volume("left")["is_creating"], what="beta has made its replica")
    beta.kill()
    alpha.thaw()
    wait_all_up([alpha, gamma])
    driver.until_done("CreateVolume", **order("left"))
    primary = nodes[listed(gamma, "left")["primary"]]
    transfer(primary, "left", DATA)
    beta.start()
    assert first_read([beta], "left") in (None, DATA)
    wait_for(lambda: "left" not in [each["name"] for each in beta.status()["volumes"]])
    assert transfer(primary, "left") == DATA
    driver.until_done("DeleteVolume", volume_id="left")


@pytest.mark.slow
def test_a_class_gets_three_replicas_and_a_pod_on_the_follower_draws_the_primary(nodes, driver):
    fields = order("three", parameters={"replicas": "3"})
    twice(driver.until_done, method="CreateVolume", **fields)
    follower = wait_three(nodes, "three").follower
    wait_for(lambda: listed(nodes["gamma"], "three")["in_sync"], what="the list follows")
    published = {"volume_id": "three", "node_id": follower.name}
    driver.until_done("ControllerPublishVolume", **published, volume_capability=BLOCK)
    assert wait_three(nodes, "three").primary is follower
    driver.until_done("ControllerUnpublishVolume", **published)
    driver.until_done("DeleteVolume", volume_id="three")


@pytest.mark.slow
def test_a_volume_is_not_deleted_before_it_has_opened_its_snapshots():
    with Nodes.make(2, lease_s=2.0) as pair, contextlib.ExitStack() as stack:
        alpha, beta = pair
        disk = stack.enter_context(FailingDisk.make(alpha.folder / "disk"))
        stack.callback(alpha.clean_up)
        stack.callback(disk.release)
        alpha.state_dir.mkdir(exist_ok=True, mode=0o700)
        (alpha.state_dir / "snapshots").symlink_to(disk.mount)
        pair.start()
        wait_all_up(pair.all)
        driver = stack.enter_context(driver_on(alpha))
        driver.until_done("CreateVolume", **order("db"))
        driver.CreateSnapshot(source_volume_id="db", name="monday")
        beta.stop()
        alpha.stop()
        disk.hold("read")
        alpha.start()
        disk.wait_held("read")
        alpha.wait_volume(lambda v: v.get("snapshots"), "is open", "db")
        assert driver.status("DeleteVolume", volume_id="db") == "ABORTED"
        assert listed(alpha, "db")
