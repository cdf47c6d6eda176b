"""`create --from FILE`, `export` and `clone` on real daemons, with the real `qemu-img`."""

import contextlib
import json
import os
import signal
import subprocess
import threading

import pytest

from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.images import (
    content_of,
    make_image,
    qemu_img,
    slow_command,
    sparse_data,
    tidy_daemons,
)
from tests.support.listing import (
    DEADLINE_S,
    code_of,
    ctl,
    error_of,
    files_on,
    kept_by,
    listed,
    wait_all_up,
    wait_healthy,
    wait_listed,
)
from tests.support.nodes import Nodes

DATA = sparse_data(8 * MIB)
#: The commands run on gamma, which so has no replica.
ELSEWHERE = "--nodes=alpha,beta"
#: At the rate of `slow_command`, this takes a minute.
LARGE_BYTES = 16 * MIB


@pytest.fixture(scope="module")
def cluster():
    with tidy_daemons(), Nodes.make(3, tls=True, lease_s=2) as nodes:
        nodes.start()
        yield nodes


@pytest.fixture
def nodes(cluster):
    """Three nodes that run, without a volume."""
    cluster.start()
    wait_all_up(cluster.all)
    for name in listed(cluster["gamma"]):
        wait_for(
            lambda name=name: ctl(cluster["gamma"], "delete", name, "--purge", "--confirm", name)
        )
    yield cluster
    for node in cluster:
        assert "Traceback" not in node.log_text(), node.log_tail()


@pytest.fixture
def large_image(tmp_path):
    return make_image(tmp_path / "large.qcow2", os.urandom(LARGE_BYTES))


def import_data(nodes, tmp_path, *words):
    image = make_image(tmp_path / "in.qcow2", DATA)
    return ctl(nodes["gamma"], "create", "vm", f"--from={image}", ELSEWHERE, *words)


def served(nodes, name):
    return content_of(nodes[listed(nodes["gamma"], name)["primary"]].uri(name), "raw")


def snapshots_of(nodes, name):
    return [each["name"] for each in ctl(nodes["gamma"], "snapshot", "list", name)["snapshots"]]


def assert_nothing_is_left(nodes):
    def is_clean():
        assert not listed(nodes["gamma"]) and not kept_by(nodes["gamma"])
        return not any(map(files_on, nodes))

    wait_for(is_clean, deadline_s=DEADLINE_S, what="no volume and no file is left")


def assert_no_client_is_admitted(nodes):
    for node in (each for each in nodes if each.process):
        with pytest.raises(libnbd.load().Error):
            libnbd.load().NBD().connect_uri(node.uri("vm"))


@contextlib.contextmanager
def half_imported(nodes, image):
    """Yield a running import that has written some of its data."""
    with slow_command(nodes["gamma"], "create", "vm", f"--from={image}", ELSEWHERE) as process:

        def has_begun():
            assert process.poll() is None, process.communicate()
            return any(path.stat().st_blocks * 512 >= MIB for path in files_on(nodes["beta"]))

        wait_for(has_begun, deadline_s=DEADLINE_S, what="the import writes")
        yield process


def primary_of_import(nodes):
    return next(node for node in nodes.all[:2] if node.volume("vm")["role"] == "primary")


def test_an_image_goes_in_and_out_through_a_node_without_a_replica(nodes, tmp_path):
    reply = import_data(nodes, tmp_path)
    assert (reply["format"], reply["entry"]["size_bytes"]) == ("qcow2", len(DATA))
    for node in nodes.all[:2]:
        (backing,) = files_on(node)
        assert backing.read_bytes() == DATA
        assert backing.stat().st_blocks * 512 < MIB
    ctl(nodes["gamma"], "export", "vm", str(tmp_path / "out.qcow2"))
    assert content_of(tmp_path / "out.qcow2", "qcow2") == DATA
    assert snapshots_of(nodes, "vm") == []


def test_a_compressed_image_is_imported_without_its_internal_snapshot(nodes, tmp_path):
    image = make_image(tmp_path / "in.qcow2", DATA)
    qemu_img("snapshot", "-c", "before-upgrade", image)
    subprocess.run(["gzip", image], check=True)
    reply = ctl(nodes["gamma"], "create", "vm", f"--from={image}.gz", ELSEWHERE)
    assert served(nodes, "vm") == DATA
    assert any("before-upgrade" in note for note in reply["notes"])


@pytest.mark.slow
@pytest.mark.parametrize(("qemu_format", "named_format"), [("vpc", "vhd"), ("vhdx", "vhdx")])
def test_the_formats_of_hyper_v_are_imported(nodes, tmp_path, qemu_format, named_format):
    image = make_image(tmp_path / "in", DATA, qemu_format)
    reply = ctl(nodes["gamma"], "create", "vm", f"--from={image}", f"--format={named_format}")
    assert reply["format"] == named_format
    assert served(nodes, "vm").rstrip(b"\0") == DATA


@pytest.mark.slow
def test_a_truncated_image_leaves_nothing(nodes, tmp_path):
    image = make_image(tmp_path / "in.qcow2", DATA)
    os.truncate(image, image.stat().st_size - 1000)
    assert code_of(nodes["gamma"], "create", "vm", f"--from={image}") == "IMAGE_UNREADABLE"
    assert_nothing_is_left(nodes)


@pytest.mark.slow
def test_a_file_of_an_odd_size_and_name_fills_the_start_of_three_replicas(nodes, tmp_path):
    (path := tmp_path / "a@b, c: d").write_bytes(b"x" * 5001)
    ctl(nodes["alpha"], "create", "vm", f"--from={path}", "replicas=3")
    for node in nodes:
        assert files_on(node)[0].read_bytes() == (b"x" * 5001).ljust(MIB, b"\0")


@pytest.mark.slow
def test_a_bare_name_with_an_at_sign_is_a_snapshot_even_beside_such_a_file(nodes, tmp_path):
    (tmp_path / "db@then").write_bytes(DATA)
    gamma = nodes["gamma"]

    def create(source):
        command = [gamma.python, "-m", "repl.cli.main", "--socket", gamma.control, "--json"]
        done = subprocess.run(
            [*command, "create", "vm", "--from", source],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(gamma.root)},
            capture_output=True,
            timeout=DEADLINE_S,
        )
        return json.loads(done.stdout)

    assert create("db@then")["error"]["code"] == "NO_SUCH_VOLUME"
    assert create("./db@then")["format"] == "raw"


@pytest.mark.slow
def test_a_volume_without_snapshots_can_be_imported(nodes, tmp_path):
    import_data(nodes, tmp_path, "snapshot_size=0")
    assert served(nodes, "vm") == DATA
    wait_listed(nodes["gamma"], "vm", lambda volume: volume["level"] == "ok")


@pytest.mark.slow
def test_bad_arguments_of_an_import_leave_nothing(nodes, tmp_path):
    create = ("create", "vm", f"--from={make_image(tmp_path / 'in', DATA)}")
    for words in (["4MiB"], ["--mkfs=ext4"], ["--background"], ["--backing=beta=/dev/x"], ["a=b"]):
        assert code_of(nodes["gamma"], *create, *words) == "USAGE", words
    assert_nothing_is_left(nodes)


@pytest.mark.slow
def test_an_import_replaces_no_finished_volume(nodes, tmp_path):
    import_data(nodes, tmp_path)
    image = make_image(tmp_path / "in.qcow2", sparse_data(len(DATA), seed=1))
    assert code_of(nodes["gamma"], "create", "vm", f"--from={image}") == "VOLUME_EXISTS"
    assert served(nodes, "vm") == DATA


@pytest.mark.slow
def test_a_running_import_is_neither_used_nor_replaced(nodes, large_image, tmp_path):
    with half_imported(nodes, large_image):
        assert_no_client_is_admitted(nodes)
        for words in (
            ("create", "vm", f"--from={large_image}"),
            ("export", "vm", str(tmp_path / "out")),
            ("clone", "vm", "new"),
        ):
            assert code_of(nodes["alpha"], *words) == "VOLUME_BUSY", words


@pytest.mark.slow
def test_a_running_import_is_not_critical(nodes, large_image):
    with half_imported(nodes, large_image):
        health = primary_of_import(nodes).volume("vm")["health"]
    assert health["level"] == "degraded", health


@pytest.mark.slow
def test_an_unfinished_import_cannot_be_undeleted(nodes, large_image):
    with half_imported(nodes, large_image):
        said = nodes["gamma"].ctl("delete", "vm", "--confirm=vm", deadline_s=DEADLINE_S)
    assert said.returncode == 0 and "undelete" not in said.stdout + said.stderr
    assert code_of(nodes["gamma"], "undelete", "vm") == "NOT_KEPT"
    volume_id = kept_by(nodes["gamma"], "vm")[0]["id"]
    ctl(nodes["gamma"], "delete", "vm", "--purge", f"--id={volume_id}", "--confirm=vm")


@pytest.mark.slow
def test_an_export_of_a_former_name_tells_the_present_one(nodes, tmp_path):
    import_data(nodes, tmp_path)
    ctl(nodes["gamma"], "rename", "vm", "web")
    error = error_of(nodes["gamma"], "export", "vm", str(tmp_path / "out"))
    assert (error["code"], error["why"]) == ("NO_SUCH_VOLUME", "it was renamed to web")


@pytest.mark.slow
def test_ctrl_c_removes_the_unfinished_volume(nodes, large_image):
    with half_imported(nodes, large_image) as process:
        process.send_signal(signal.SIGINT)
        assert process.wait(DEADLINE_S) == 130
    assert listed(nodes["gamma"]) == {}
    assert_nothing_is_left(nodes)


@pytest.mark.slow
def test_the_cluster_removes_the_volume_of_a_killed_import(nodes, large_image):
    with half_imported(nodes, large_image) as process:
        process.kill()
    assert_no_client_is_admitted(nodes)
    assert_nothing_is_left(nodes)


@pytest.mark.slow
def test_a_volume_that_is_still_being_filled_can_be_deleted(nodes, large_image):
    with half_imported(nodes, large_image) as process:
        ctl(nodes["alpha"], "delete", "vm", "--purge", "--confirm=vm")
        said, _ = process.communicate(timeout=DEADLINE_S)
    assert json.loads(said)["error"]["code"] == "IMPORT_INTERRUPTED"
    assert_nothing_is_left(nodes)


@pytest.mark.slow
def test_a_new_import_keeps_nothing_of_a_killed_one(nodes, large_image, tmp_path):
    with half_imported(nodes, large_image) as process:
        process.kill()
    wait_for(lambda: import_data(nodes, tmp_path), deadline_s=DEADLINE_S)
    assert served(nodes, "vm") == DATA


@pytest.mark.slow
def test_after_a_failover_the_half_volume_stays_closed_until_it_is_removed(nodes, large_image):
    with half_imported(nodes, large_image) as process:
        primary = primary_of_import(nodes)
        primary.kill()
        said, _ = process.communicate(timeout=DEADLINE_S)
    assert json.loads(said)["error"]["code"] == "IMPORT_INTERRUPTED"
    (survivor,) = (node for node in nodes.all[:2] if node is not primary)
    survivor.wait_volume(lambda volume: volume["serving"], "has taken over", "vm")
    assert_no_client_is_admitted(nodes)
    volume = listed(nodes["gamma"], "vm")
    assert volume["is_creating"] and volume["level"] != "ok"
    primary.start()
    assert_nothing_is_left(nodes)


@pytest.mark.slow
def test_an_import_starts_on_one_replica_if_that_is_allowed(nodes, tmp_path):
    nodes["beta"].stop()
    import_data(nodes, tmp_path, "--allow-degraded")
    nodes["beta"].start()
    for node in wait_healthy(nodes["gamma"], "vm")["nodes"]:
        assert files_on(nodes[node])[0].read_bytes() == DATA


@pytest.mark.slow
def test_each_format_of_an_export_is_sparse_and_has_the_snapshots_data(nodes, tmp_path):
    import_data(nodes, tmp_path)
    ctl(nodes["gamma"], "snapshot", "create", "vm", "at:1")
    for image_format in ("raw", "qcow2", "vmdk", "vdi"):
        path = tmp_path / f"-a, b: {image_format}"
        ctl(nodes["alpha"], "export", "vm@at:1", str(path), f"--format={image_format}")
        assert content_of(path, image_format) == DATA
        assert path.stat().st_blocks * 512 < len(DATA) / 2
    assert snapshots_of(nodes, "vm") == ["at:1"]


@pytest.mark.slow
def test_an_export_refuses_an_existing_file(nodes, tmp_path):
    import_data(nodes, tmp_path)
    (path := tmp_path / "out").write_text("kept")
    assert code_of(nodes["gamma"], "export", "vm", str(path)) == "EXPORT_FAILED"
    assert path.read_text() == "kept"


@contextlib.contextmanager
def counting(uri, offsets):
    """Keep writing a rising number to each of the offsets in turn."""
    client = libnbd.load().NBD()
    client.connect_uri(uri)
    is_done = threading.Event()

    def write(number):
        for offset in offsets:
            client.pwrite(number.to_bytes(8), offset)

    def count():
        number = 1
        while not is_done.wait(0.005):
            number += 1
            write(number)

    write(1)
    thread = threading.Thread(target=count)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
        client.shutdown()


@pytest.mark.slow
def test_the_export_of_a_volume_that_is_being_written_is_of_one_instant(nodes, tmp_path):
    image = make_image(tmp_path / "in", os.urandom(8 * MIB))
    entry = ctl(nodes["gamma"], "create", "vm", f"--from={image}", ELSEWHERE)["entry"]
    last = 8 * MIB - 4096
    with (
        counting(nodes[entry["primary"]].uri("vm"), (0, last)),
        slow_command(nodes["gamma"], "export", "vm", tmp_path / "out", rate="4M") as process,
    ):
        assert process.wait(DEADLINE_S) == 0, process.communicate()
    data = (tmp_path / "out").read_bytes()
    assert int.from_bytes(data[:8]) - int.from_bytes(data[last : last + 8]) in (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=lambda each: each.name)
def test_an_interrupted_export_leaves_no_image_and_no_snapshot(
    nodes, large_image, tmp_path, number
):
    ctl(nodes["gamma"], "create", "vm", f"--from={large_image}", ELSEWHERE)
    with slow_command(nodes["gamma"], "export", "vm", tmp_path / "out") as process:
        wait_for(lambda: any(each.stat().st_blocks > 100 for each in tmp_path.glob("*.partial/*")))
        assert len(snapshots_of(nodes, "vm")) == 1
        process.send_signal(number)
        process.wait(DEADLINE_S)
    assert not (tmp_path / "out").exists()
    wait_for(lambda: not snapshots_of(nodes, "vm"), what="the temporary snapshot is gone")


@pytest.mark.slow
def test_an_export_whose_source_dies_leaves_no_file(nodes, large_image, tmp_path):
    ctl(nodes["gamma"], "create", "vm", f"--from={large_image}", ELSEWHERE)
    with slow_command(nodes["gamma"], "export", "vm", tmp_path / "out", rate="2M") as process:
        wait_for(lambda: any(each.stat().st_blocks > 100 for each in tmp_path.glob("*.partial/*")))
        nodes["alpha"].kill()
        nodes["beta"].kill()
        said, _ = process.communicate(timeout=DEADLINE_S)
    assert json.loads(said)["error"]["code"] == "EXPORT_FAILED"
    assert list(tmp_path.iterdir()) == [large_image]


@pytest.mark.slow
def test_a_pair_without_a_catalogue_exports_too(pair, tmp_path):
    pair.start_in_sync()
    pair.alpha.promote()
    with counting(pair.alpha.uri(), [4096]):
        pair.beta.ctl_ok("export", "r0", str(tmp_path / "out.vdi"))
    assert int.from_bytes(content_of(tmp_path / "out.vdi", "vdi")[4096:4104]) > 0
    assert ctl(pair.alpha, "snapshot", "list", "r0")["snapshots"] == []


@pytest.mark.slow
def test_a_clone_has_the_data_and_the_tuning_and_nothing_that_names_the_original(nodes, tmp_path):
    gamma = nodes["gamma"]
    import_data(nodes, tmp_path, "snapshots.daily=2", "spin=false", "prefer=alpha")
    ctl(gamma, "set", "vm", "--claim=space/data,block", "--owner=proxmox/repl/vm-100-disk-0")
    entry = ctl(gamma, "clone", "vm", "new", "digests=false")["entry"]
    assert served(nodes, "new") == DATA
    assert entry["settings"] == {"spin": False, "digests": False}
    assert not (entry["pvc"] or entry["owner"] or entry["holder"])
    lines = [nodes[listed(gamma, name)["primary"]].volume(name)["line"] for name in ("vm", "new")]
    assert lines[0]["root"] != lines[1]["root"]
    assert not [name for name in snapshots_of(nodes, "vm") if name.startswith("temporary")]


@pytest.mark.slow
def test_a_clone_of_a_volume_in_files_has_the_settings_of_those_files():
    with Nodes.make(2) as nodes:
        alpha, beta = nodes
        nodes.share(alpha, beta, VolumeSpec(options=("spin = false",)))
        nodes.start()
        wait_all_up(nodes.all)
        wait_healthy(alpha, "r0")
        assert ctl(beta, "clone", "r0", "new")["entry"]["settings"]["spin"] is False


@pytest.mark.slow
def test_a_refused_clone_leaves_no_snapshot(nodes, tmp_path):
    import_data(nodes, tmp_path)
    assert error_of(nodes["gamma"], "clone", "vm", "vm")["code"] == "VOLUME_EXISTS"
    assert error_of(nodes["gamma"], "clone", "vm", "new", "a=b")["code"] == "USAGE"
    assert snapshots_of(nodes, "vm") == []


@pytest.mark.slow
def test_the_source_of_an_unfinished_clone_cannot_be_deleted(nodes, tmp_path):
    alpha, _beta, gamma = nodes
    import_data(nodes, tmp_path)
    ctl(alpha, "snapshot", "create", "vm", "then")
    gamma.kill()  # it still counts as up, so the clone waits for it
    ctl(alpha, "clone", "vm@then", "new", "--nodes=alpha,gamma", "--background")
    assert code_of(alpha, "delete", "vm", "--purge", "--confirm=vm") == "VOLUME_IN_USE"
    assert code_of(alpha, "snapshot", "delete", "vm", "then") == "SNAPSHOT_IN_USE"
    gamma.start()
    wait_healthy(alpha, "new")
    ctl(alpha, "delete", "vm", "--purge", "--confirm=vm")
    assert served(nodes, "new") == DATA


@pytest.mark.slow
def test_an_unattended_clone_finishes_and_its_snapshot_goes(nodes, tmp_path):
    import_data(nodes, tmp_path)
    ctl(nodes["gamma"], "clone", "vm", "new", "--background")
    wait_healthy(nodes["gamma"], "new")
    assert served(nodes, "new") == DATA
    wait_for(lambda: not snapshots_of(nodes, "vm"), what="the temporary snapshot is gone")
