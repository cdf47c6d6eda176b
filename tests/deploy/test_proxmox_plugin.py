"""What the Proxmox plugin decides without a daemon, and how it reports a daemon's absence."""

import signal
import socket
import subprocess
from pathlib import Path

import pytest

from repl.api.images import is_temporary
from tests.cli.fake_daemon import FakeDaemon
from tests.support.proxmox import PLUGIN_FOLDER, PluginError, Storage

NO_NAMES = ("r0", "vm-100-", "vm-100-disk-0\n", "vm-100-state-a/b", "vm-100-disk-0.qcow2")


@pytest.fixture
def storage(tmp_path: Path) -> Storage:
    return Storage("alpha", tmp_path / "repld.sock")


def code_of(action, *arguments):
    with pytest.raises(PluginError) as raised:
        action(*arguments)
    return raised.value.code


@pytest.mark.parametrize(("host", "reported"), [(11, 11), (13, 13), (16, 15)])
def test_it_reports_the_hosts_api_version_up_to_the_highest_tested(storage, host, reported):
    storage.api_version = host
    assert storage.call("api") == [reported]


@pytest.mark.parametrize("kind", ["cloudinit", "fleece-0", f"state-{'x' * 40}"])
def test_the_disks_that_proxmox_names_itself_belong_to_their_guest(storage, kind):
    name = f"vm-999999999-{kind}"
    assert storage.call("parse_volname", name)[:3] == ["images", name, "999999999"]


@pytest.mark.parametrize("name", [*NO_NAMES, "vm-101-disk-0", "base-100-disk-0"])
def test_a_name_that_is_no_disk_of_the_guest_is_refused(storage, name):
    assert code_of(storage.alloc, 100, 4096, name) == "USAGE"


def test_proxmox_learns_that_a_templates_disk_is_a_base_without_a_parent(storage):
    parsed = storage.call("parse_volname", "base-100-disk-0")
    assert parsed == ["images", "base-100-disk-0", "100", None, None, 1, "raw"]


@pytest.mark.parametrize(
    ("disk", "snapshot", "features"),
    [
        ("vm-100-disk-0", None, "copy rename snapshot sparseinit template"),
        ("vm-100-disk-0", "monday", "clone copy snapshot"),
        ("base-100-disk-0", None, "clone copy sparseinit"),
    ],
)
def test_only_data_that_cannot_change_has_linked_clones(storage, disk, snapshot, features):
    def has(feature):
        return storage.call("volume_has_feature", storage.config, feature, "repl", disk, snapshot)[
            0
        ]

    known = ("clone", "copy", "rename", "replicate", "snapshot", "sparseinit", "template")
    assert list(filter(has, known)) == features.split()


def test_a_templates_disk_is_not_resized(storage):
    assert code_of(storage.on_disk, "volume_resize", "base-100-disk-0", 1 << 30) == "USAGE"


def test_a_disk_that_can_change_is_not_cloned(storage):
    assert code_of(storage.on_disk, "clone_image", "vm-100-disk-0", 101, None) == "USAGE"


def test_a_size_that_is_no_number_is_refused(storage):
    assert code_of(storage.alloc, 100, "1; true") == "USAGE"


def test_a_new_storage_is_shared_without_the_option(storage):
    answer = storage.answer("on_add_hook", "repl", {"type": "repl"})
    assert answer["arguments"] == [{"type": "repl", "shared": 1}]


def test_a_storage_that_is_not_shared_is_refused(storage):
    storage.options = {}
    assert code_of(storage.on_storage, "activate_storage") == "USAGE"


def test_a_missing_daemon_is_an_error_and_no_empty_listing(storage):
    assert code_of(storage.sizes) == "DAEMON_UNREACHABLE"


def test_a_query_gives_up_on_a_daemon_that_hangs(storage):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(storage.control))
        listener.listen()
        code = code_of(storage.on_disk, "volume_size_info", "vm-100-disk-0", 0.05)
    assert code == "DAEMON_UNREACHABLE"


def error_answer(code):
    return 503, {"error": {"code": code, "what": "It has failed.", "why": "", "next": ""}}


def rename_with(storage, *answers, **options):
    """Reassign a disk of guest 100 to guest 200, with these answers to the change of its label."""
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    with FakeDaemon(storage.control.parent) as daemon:
        daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [disk]}))
        daemon.on("POST", "/v1/cluster/set", *answers)
        arguments = (storage.config, storage.name, "vm-100-disk-0", 200, None)
        return storage.call("rename_volume", *arguments, **options)


@pytest.mark.parametrize("lost", [error_answer("ORDER_UNCERTAIN"), b""], ids=["etcd", "repld"])
def test_a_rename_whose_answer_is_lost_is_repeated(storage, lost):
    assert rename_with(storage, lost, (200, {})) == ["repl:vm-200-disk-0"]


def test_a_rename_that_is_refused_is_not_repeated(storage):
    answers = (error_answer("VOLUME_EXISTS"), (200, {}))
    assert code_of(rename_with, storage, *answers) == "VOLUME_EXISTS"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_rename_that_stays_unconfirmed_says_how_to_get_the_old_name_back(storage):
    with pytest.raises(PluginError, match="replctl set a --owner proxmox/repl/vm-100-disk-0"):
        rename_with(storage, error_answer("ORDER_UNCERTAIN"), error_answer("CATALOGUE_UNAVAILABLE"))


def test_so_does_one_that_proxmox_aborts(storage):
    with pytest.raises(PluginError, match="replctl set a --owner proxmox/repl/vm-100-disk-0"):
        rename_with(storage, (200, {}), times_out_after="cluster/set")


@pytest.mark.parametrize("is_creating", [True, False])
def test_a_creation_whose_answer_is_lost_deletes_only_an_unfinished_disk(storage, is_creating):
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    listings = [(200, {"volumes": each}) for each in ([], [disk | {"is_creating": is_creating}])]
    with FakeDaemon(storage.control.parent) as daemon:
        daemon.on("GET", "/v1/cluster", *listings)
        daemon.on("POST", "/v1/cluster/create", b"")
        daemon.on("POST", "/v1/cluster/delete", (200, {}))
        code_of(storage.alloc, 100, 4096, "vm-100-disk-0")
    assert any(path == "/v1/cluster/delete" for _, path, _ in daemon.requests) == is_creating


LISTING = (200, {"volume_id": "0123456789abcdef", "snapshots": []})


@pytest.fixture
def template_daemon(storage, tmp_path):
    storage.programs = tmp_path
    (tmp_path / "replctl").write_text("#!/bin/sh\necho {}\n")
    (tmp_path / "replctl").chmod(0o755)
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/base-100-disk-0", "size_bytes": 300}
    with FakeDaemon(tmp_path) as daemon:
        daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [disk]}))
        daemon.on("GET", "/v1/cluster", (200, {"volumes": [disk]}))
        daemon.on("GET", "/v1/volumes/a/snapshots", LISTING)
        daemon.on("POST", "/v1/volumes/a/snapshot-create", (200, {}))
        daemon.on("POST", "/v1/volumes/a/snapshot-delete", (200, {}))
        yield daemon


def test_a_template_is_activated_once_its_node_has_started_the_volume(storage, template_daemon):
    answers = (error_answer("SHUTTING_DOWN"), LISTING)
    template_daemon.on("GET", "/v1/volumes/a/snapshots", *answers)
    assert storage.activate("base-100-disk-0").is_symlink()


def test_each_activation_of_a_template_gets_a_new_temporary_snapshot(storage, template_daemon):
    devices = {storage.activate("base-100-disk-0").readlink().name for _ in range(2)}
    volume_id = LISTING[1]["volume_id"]
    assert [is_temporary(each.removeprefix("a@"), volume_id) for each in devices] == [True, True]


def test_a_clone_waits_for_a_replica_that_has_yet_to_hear_of_its_snapshot(storage, template_daemon):
    created = (200, {"entry": {"name": "b", "id": "2"}, "notes": []})
    template_daemon.on("POST", "/v1/cluster/create", error_answer("NO_SUCH_SNAPSHOT"), created)
    assert storage.on_disk("clone_image", "base-100-disk-0", 101, None) == ["vm-101-disk-0"]


def test_a_clone_that_the_daemon_has_deleted_fails_with_the_reason(storage, template_daemon):
    created = (200, {"entry": {"name": "b", "id": "2", "source": "a@monday"}})
    errors = map(error_answer, ("NODE_LAGS", "NO_SUCH_VOLUME"))
    template_daemon.on("POST", "/v1/cluster/create", created, *errors)
    template_daemon.on("POST", "/v1/cluster/delete", error_answer("NO_SUCH_VOLUME"))
    assert code_of(storage.on_disk, "clone_image", "base-100-disk-0", 101, None) == "NODE_LAGS"


def test_the_activation_of_a_snapshot_outwaits_a_failover(storage, template_daemon):
    peer = {"role": "primary", "connection_state": "connecting"}
    cut_off = (200, {"role": "secondary", "peers": [peer]})
    promoted = (200, {"role": "primary", "peers": []})
    template_daemon.on("GET", "/v1/volumes/a", cut_off, cut_off, promoted)
    template_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("5"))
    assert storage.activate("base-100-disk-0", "monday").name == "a@monday"


def monday_of(snapshot_id, name="monday"):
    return 200, {"snapshots": [{"name": name, "id": snapshot_id, "made_at_s": 100}]}


def configure_monday(storage, time_s, more=""):
    config = f"[monday]\nscsi0: repl:base-100-disk-0\nsnaptime: {time_s}\n{more}"
    storage.proxmox.guests[100] = {"node": "alpha", "type": "qemu", "config": config}


def delete_monday(storage):
    configure_monday(storage, 100, "snapstate: delete\n")
    storage.on_disk("volume_snapshot_delete", "base-100-disk-0", "monday")
    configure_monday(storage, 100)


@pytest.fixture
def monday_daemon(storage, template_daemon):
    """Proxmox has taken the snapshot `monday`, which has the id 5, and was listed a little late."""
    configure_monday(storage, 100)
    template_daemon.on("GET", "/v1/volumes/a", (200, {"role": "primary", "peers": []}))
    template_daemon.on("GET", "/v1/volumes/a/snapshots", LISTING, LISTING, monday_of("5"))
    storage.on_disk("volume_snapshot", "base-100-disk-0", "monday")
    return template_daemon


def test_another_snapshot_with_the_same_name_and_time_is_not_activated(storage, monday_daemon):
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("4"))
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


def test_nor_if_the_node_has_still_listed_it_after_the_next_was_taken(storage, monday_daemon):
    delete_monday(storage)
    earlier = monday_of("5")
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", earlier, earlier, monday_of("6"))
    storage.on_disk("volume_snapshot", "base-100-disk-0", "monday")
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", earlier)
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


@pytest.mark.slow
def test_nor_if_the_node_has_listed_it_only_after_the_next_was_taken(storage, monday_daemon):
    delete_monday(storage)
    monday_daemon.on("POST", "/v1/volumes/a/snapshot-create", (200, {"id": "6"}))
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", LISTING, monday_of("5"), monday_of("6"))
    storage.on_disk("volume_snapshot", "base-100-disk-0", "monday")
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("5"))
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


@pytest.mark.slow
def test_nor_if_a_listing_has_failed_and_the_primary_tells_no_id(storage, monday_daemon):
    delete_monday(storage)
    earlier = monday_of("5")
    listings = (error_answer("WORKER_SILENT"), earlier, earlier, monday_of("6"))
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", *listings)
    storage.on_disk("volume_snapshot", "base-100-disk-0", "monday")
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", earlier)
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


def test_nor_after_its_volume_was_renamed(storage, monday_daemon):
    renamed = {"name": "b", "id": "1", "owner": "proxmox/repl/base-100-disk-0", "size_bytes": 300}
    monday_daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [renamed]}))
    monday_daemon.on("GET", "/v1/volumes/b", (200, {"role": "primary", "peers": []}))
    monday_daemon.on("GET", "/v1/volumes/b/snapshots", monday_of("4"))
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


@pytest.mark.parametrize("time_s", [99, 101])
def test_a_snapshot_that_release_0_5_has_taken_again_is_activated(storage, monday_daemon, time_s):
    configure_monday(storage, time_s)
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("6"))
    assert storage.activate("base-100-disk-0", "monday").name == "a@monday"


def test_the_refusal_of_a_renamed_snapshot_tells_its_name(storage, monday_daemon):
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("5", "monday.00000005"))
    with pytest.raises(PluginError, match=r"is called a@monday\.00000005 now"):
        storage.activate("base-100-disk-0", "monday")


def test_a_record_outlasts_the_deletion_of_another_snapshot(storage, monday_daemon):
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", LISTING, monday_of("6", "mon"))
    storage.on_disk("volume_snapshot", "base-100-disk-0", "mon")
    storage.on_disk("volume_snapshot_delete", "base-100-disk-0", "mon")
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("4"))
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


def test_a_record_outlasts_a_task_that_dies_as_it_replaces_that(storage, monday_daemon, tmp_path):
    module = "PVE::Storage::Custom::Repl::Files"
    script = f"${module}::RECORDS_FOLDER = shift; record_snapshot(@ARGV)"
    perl = ["perl", f"-I{PLUGIN_FOLDER}", f"-M{module}=record_snapshot", "-e", script]
    record = [tmp_path / "proxmox-records", "repl:base-100-disk-0", "monday", "6", "200"]
    task = subprocess.run(["prlimit", "--fsize=0", "--core=0", *perl, *record], check=False)
    assert task.returncode == -signal.SIGXFSZ
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("4"))
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


def test_guests_that_share_a_disk_keep_the_records_that_they_write_at_once(tmp_path):
    module = "PVE::Storage::Custom::Repl::Files"
    script = f"""
        ${module}::RECORDS_FOLDER = shift;
        my $guest = fork ? 'one' : 'other';
        record_snapshot('repl:vm-100-disk-0', "$guest$_", 5, 100) for 1 .. 200;
        exit if $guest eq 'other';
        wait;
        my @names = map {{ ("one$_", "other$_") }} 1 .. 200;
        print scalar grep {{ recorded_snapshot('repl:vm-100-disk-0', $_) }} @names;
    """
    imports = f"-M{module}=record_snapshot,recorded_snapshot"
    perl = ["perl", f"-I{PLUGIN_FOLDER}", imports, "-e", script, tmp_path]
    assert subprocess.check_output(perl, text=True) == "400"


def keep_record_in_former_format(tmp_path):
    (record,) = (tmp_path / "proxmox-records").iterdir()
    former = record.with_name("repl.base-100-disk-0.snapshots")
    former.write_text(f"monday {record.read_text()}")
    record.unlink()


def test_a_record_in_the_former_format_still_counts(storage, monday_daemon, tmp_path):
    keep_record_in_former_format(tmp_path)
    monday_daemon.on("GET", "/v1/volumes/a/snapshots", monday_of("4"))
    assert code_of(storage.activate, "base-100-disk-0", "monday") == "NO_SUCH_SNAPSHOT"


def test_a_deletion_removes_a_record_in_the_former_format(storage, monday_daemon, tmp_path):
    keep_record_in_former_format(tmp_path)
    delete_monday(storage)
    assert not list((tmp_path / "proxmox-records").iterdir())


def test_the_deletion_of_the_last_snapshot_leaves_no_record(storage, monday_daemon, tmp_path):
    delete_monday(storage)
    assert not list((tmp_path / "proxmox-records").iterdir())


def test_a_start_outwaits_the_force_detach_of_an_unused_device(storage, template_daemon, tmp_path):
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    failed = (200, {"open": {"a": "/dev/loop3"}})
    (tmp_path / "attached/a").mkdir(parents=True)
    template_daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [disk]}))
    template_daemon.on("GET", "/v1/volumes/a", (200, {}))
    template_daemon.on("POST", "/v1/failed-devices", failed, (200, {"open": {}}))
    template_daemon.on("POST", "/v1/volumes/a/acquire", (200, {}))
    assert storage.activate("vm-100-disk-0").name == "a"


def test_a_backup_outwaits_a_daemon_that_shows_no_hold_yet(storage, template_daemon, tmp_path):
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    in_use = '{"error": {"code": "DEVICE_IN_USE", "what": "", "why": "", "next": ""}}'
    script = f"#!/bin/sh\n[ $4 = detach ] && echo '{in_use}' || echo {{}}\n"
    (tmp_path / "replctl").write_text(script)
    (tmp_path / "devices").mkdir()
    (tmp_path / "devices/a").symlink_to("/dev/null")
    held = (200, {"holder": {"node": "alpha", "number": 1}})
    template_daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [disk]}))
    template_daemon.on("GET", "/v1/volumes/a", (200, {}), held)
    template_daemon.on("POST", "/v1/volumes/a/acquire", (200, {}))
    assert storage.activate("vm-100-disk-0").name == "a"


@pytest.fixture(params=["starting", "running"])
def starting_daemon(request, template_daemon):
    """A daemon that tells of beta's hold on guest 100's disk only after its first two answers."""
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    unopened = (200, {"worker_state": request.param, "disk_state": "diskless"})
    held = (200, {"holder": {"node": "beta", "number": 1}})
    template_daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [disk]}))
    template_daemon.on("GET", "/v1/volumes/a", unopened, unopened, held)
    template_daemon.on("POST", "/v1/cluster/set", (200, {}))
    return template_daemon


def test_a_daemon_that_is_starting_hides_no_other_nodes_hold(storage, starting_daemon):
    config = "scsi0: repl:vm-100-disk-0\n"
    storage.proxmox.guests[101] = {"node": "beta", "type": "qemu", "config": config}
    assert code_of(storage.make_base, "vm-100-disk-0") == "VOLUME_HELD"


@pytest.fixture
def unsynced_daemon(tmp_path):
    """A daemon that takes a snapshot of guest 100's disk, although its sync has not finished."""
    disk = {"name": "a", "id": "1", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    with FakeDaemon(tmp_path) as daemon:
        daemon.on("GET", "/v1/cluster/owned", (200, {"volumes": [disk]}))
        daemon.on("POST", "/v1/volumes/a/snapshot-create", (200, {"doubt": "its sync is slow"}))
        daemon.on("GET", "/v1/volumes/a/snapshots", LISTING, monday_of("5"))
        daemon.on("POST", "/v1/volumes/a/snapshot-delete", (200, {}))
        daemon.on("GET", "/v1/volumes/a", (200, {"holder": {"node": "alpha", "number": 1}}))
        daemon.on("POST", "/v1/failed-devices", (200, {"open": {}}))
        yield daemon


def snapshot_with(storage, cache, is_active=True):
    config = f"scsi0: repl:vm-100-disk-0,cache={cache}\n"
    storage.proxmox.guests[100] = {"node": "alpha", "type": "qemu", "config": config}
    devices = storage.control.parent / "devices"
    devices.mkdir()
    if is_active:
        (devices / "a").symlink_to("/dev/null")
    storage.on_disk("volume_snapshot", "vm-100-disk-0", "monday")


def test_a_snapshot_is_not_kept_if_it_may_lack_what_qemu_never_flushes(storage, unsynced_daemon):
    assert code_of(snapshot_with, storage, "unsafe") == "SNAPSHOT_FAILED"
    deletion = ("POST", "/v1/volumes/a/snapshot-delete", {"name": "monday"})
    assert deletion in unsynced_daemon.requests


@pytest.mark.usefixtures("unsynced_daemon")
@pytest.mark.parametrize(("cache", "is_active"), [("writeback", True), ("unsafe", False)])
def test_a_snapshot_needs_no_sync_if_its_guest_flushes_or_is_stopped(storage, cache, is_active):
    snapshot_with(storage, cache, is_active)


@pytest.mark.usefixtures("unsynced_daemon")
def test_a_snapshot_is_refused_if_it_has_seen_the_time_of_another_guests(storage):
    """The other guest gives up its section at once, so no guest would have the recorded time."""
    section = "[monday]\nscsi0: repl:vm-100-disk-0\nsnapstate: prepare\nsnaptime: {}\n"
    guest = {"node": "alpha", "type": "qemu"}
    storage.proxmox.guests[100] = guest | {"config": section.format(1700000000)}
    storage.proxmox.guests[101] = guest | {"config": "", "first_config": section.format(1700000001)}
    call = ("volume_snapshot", "vm-100-disk-0", "monday")
    assert code_of(storage.on_disk, *call) == "SNAPSHOT_EXISTS"


def space_with(storage, **node):
    """Return the total, available and used bytes of a pair of such nodes, with a disk of 300."""
    disk = {"name": "a", "owner": "proxmox/repl/vm-100-disk-0", "size_bytes": 300}
    cluster = {"nodes": [node | {"state": "active"}] * 2, "volumes": [disk], "default_replicas": 2}
    with FakeDaemon(storage.control.parent) as daemon:
        daemon.on("GET", "/v1/cluster", (200, cluster))
        return storage.on_storage("status", {})[:3]


def test_an_overcommitted_storage_shows_what_is_promised_and_what_is_free(storage):
    assert space_with(storage, room_bytes=700, free_bytes=400, overcommit=2.0) == [1000, 400, 300]


@pytest.mark.parametrize("more", [{"free_bytes": 900, "overcommit": 1.0}, {"free_bytes": None}, {}])
def test_otherwise_only_the_space_that_is_not_promised_is_available(storage, more):
    assert space_with(storage, room_bytes=700, **more) == [1000, 700, 300]
