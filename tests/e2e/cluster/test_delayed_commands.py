"""A volume's name passes to another one between two requests of a command."""

import contextlib
import os
import time

import pytest

from repl.api import config_edits, orders
from repl.api.client import Client
from repl.api.commands import Acquire, Adopt, Release, SplitBrainResolve, UndoDelete, VerifyRepair
from repl.api.unix_http import Connection
from repl.attach.attachments import Attachments
from repl.attach.holding import AnyVolumes
from repl.backup.access import StoreAccess
from repl.backup.history import choosing
from repl.backup.restoring import lost_volume, restore_settings
from repl.cli.main import main
from repl.disk.undo.version import Version
from repl.messages.errors import NoSuchThing, NotConfirmed, Refused
from tests.e2e.cluster.test_lost_disks import lose_both
from tests.e2e.cluster.test_wastebasket import create, wait_down
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, listed, wait_all_up, wait_listed
from tests.support.three_replicas import create_three, running_nodes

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


def back_up(node, name, tmp_path):
    """Make a store with a backup of the volume. Return the words that name the store."""
    store = [str(tmp_path / "store"), "--key-file", str(tmp_path / "key")]
    ctl(node, "backup", "init", *store)
    ctl(node, "backup", "create", name, *store)
    return store


def test_a_restore_stays_with_the_volume_for_which_it_reads_the_store(nodes, monkeypatch, tmp_path):
    first = make(nodes, "slow")
    store = back_up(first, "slow", tmp_path)
    choose, written = choosing.named, []

    def choose_slowly(*arguments):
        backup = choose(*arguments)
        ctl(first, "delete", "slow", "--confirm=slow")
        if make(nodes, "slow") is not first:
            ctl(first, "switch", "slow")
        written.append(steps.write(first, (0, MIB), volume="slow"))
        return backup

    monkeypatch.setattr(choosing, "named", choose_slowly)
    words = ["backup", "restore", *store, "latest", "--volume=slow", "--confirm=slow"]
    main(["--socket", str(first.control), *words])
    assert [steps.read(first, "slow")] == written


def test_a_restore_of_all_takes_no_later_volume_for_the_restored_one(nodes, monkeypatch, tmp_path):
    node = make(nodes, "settled")
    ctl(node, "set", "settled", "snapshots.daily=1")
    store = back_up(node, "settled", tmp_path)
    ctl(node, "delete", "settled", "--purge", "--confirm=settled")
    (backup,) = ctl(node, "backup", "list", *store)["backups"]
    begin = restore_settings.SettingsRestore.begin

    def begin_late(*arguments):
        wait_listed(node, "settled", lambda volume: volume["level"] == "ok")
        if pass_name_on(nodes, "settled") is not node:
            ctl(node, "switch", "settled")
        begin(*arguments)

    monkeypatch.setattr(restore_settings.SettingsRestore, "begin", begin_late)
    main(["--socket", str(node.control), "backup", "restore", *store, "--all", backup["id"]])
    assert not listed(node, "settled")["settings"]


def test_the_purge_of_a_deleted_volume_leaves_the_next_volume_alone(nodes, run_delayed):
    make(nodes, "purged")
    ctl(nodes["alpha"], "delete", "purged", "--confirm=purged")
    words = ["delete", "purged", "--purge", "--confirm=purged"]
    run_delayed(nodes["alpha"], words, "delete", lambda: make(nodes, "purged"))
    assert listed(nodes["alpha"], "purged")


def test_a_rename_leaves_the_next_volume_alone(nodes, run_delayed):
    make(nodes, "moved")
    words = ["rename", "moved", "elsewhere"]
    run_delayed(nodes["alpha"], words, "rename", lambda: pass_name_on(nodes, "moved"))
    assert listed(nodes["alpha"], "elsewhere") is None


def test_a_follower_passes_on_which_volume_is_meant(nodes, run_delayed):
    def make_three():
        roles = create_three(nodes, "three")
        ctl(roles.primary, "snapshot", "create", "three", "good")
        return roles

    written = {}

    def meanwhile():
        ctl(nodes["alpha"], "delete", "three", "--confirm=three")
        primary = make_three().primary
        written[primary.name] = steps.write(primary, (0, MIB), volume="three")

    words = ["snapshot", "rollback", "three", "good", "--confirm=three"]
    run_delayed(make_three().follower, words, "snapshot-rollback", meanwhile)
    assert [steps.read(nodes[node], "three") for node in written] == [*written.values()]


def test_the_next_lost_volume_gets_no_backup_of_the_earlier_one(monkeypatch, tmp_path):
    with running_nodes(3) as nodes:
        alpha, restore = nodes["alpha"], lost_volume.restore

        def lose():
            lose_both(nodes)
            wait_listed(alpha, "db", lambda it: (it["recovery"] or {}).get("state") == "no-copy")

        def restore_late(*arguments):
            ctl(alpha, "delete", "db", "--background", "--confirm=db")
            make(nodes, "db")
            lose()
            return restore(*arguments)

        store = back_up(make(nodes, "db"), "db", tmp_path)
        lose()
        words = ["backup", "restore", *store, "latest", "--volume=db", "--if-lost"]
        monkeypatch.setattr(lost_volume, "restore", restore_late)
        assert main(["--socket", str(alpha.control), *words]) == NoSuchThing.exit_status


def test_a_clone_copies_no_snapshot_of_the_next_volume(nodes, run_delayed):
    make(nodes, "original")
    words = ["clone", "original@good", "copy"]
    run_delayed(nodes["gamma"], words, "create", lambda: pass_name_on(nodes, "original"))
    assert listed(nodes["alpha"], "copy") is None


def test_the_next_volume_becomes_no_standby(nodes, monkeypatch, tmp_path):
    store = back_up(make(nodes, "home"), "home", tmp_path)
    first = make(nodes, "far")
    open_store, written = StoreAccess.open, []

    def open_slowly(*arguments):
        if pass_name_on(nodes, "far") is not first:
            ctl(first, "switch", "far")
        written.append(steps.write(first, (0, MIB), volume="far"))
        return open_store(*arguments)

    monkeypatch.setattr(StoreAccess, "open", open_slowly)
    words = ["backup", "follow", *store, "home", "far", "--confirm=far"]
    main(["--socket", str(first.control), *words])
    assert [steps.read(first, "far")] == written


def add_to_files(node, name, backing):
    ctl(node, "volume", "create", name, "--size=4MiB", "--no-peer", f"--backing={backing}")


def write_alone(node, name):
    wait_for(lambda: ctl(node, "promote", name))
    return steps.write(node, (0, MIB), volume=name)


@pytest.mark.parametrize("first", ["blank", "written"])
def test_a_removal_deletes_no_data_of_the_next_volume(nodes, monkeypatch, tmp_path, first):
    node, name, editing = nodes["alpha"], f"was-{first}", config_edits.editing
    add_to_files(node, name, tmp_path / "first")
    if first == "written":
        write_alone(node, name)
        ctl(node, "demote", name)
    words = ["volume", "remove", name, "--delete-data", f"--confirm={name}"]
    written = []

    def edit_late(*arguments, **options):
        ctl(node, *words)
        add_to_files(node, name, tmp_path / "next")
        written.append(write_alone(node, name))
        ctl(node, "demote", name)
        return editing(*arguments, **options)

    monkeypatch.setattr(config_edits, "editing", edit_late)
    main(["--socket", str(node.control), *words])
    assert (tmp_path / "next").read_bytes().startswith(written[0])


def test_a_split_brain_is_resolved_only_on_the_volume_that_was_shown(nodes, run_delayed):
    node = make(nodes, "split")
    words = ["splitbrain", "resolve", "split", "--keep=alpha", "--confirm=split"]
    verb = SplitBrainResolve.route.rpartition("/")[2]
    exit_status = run_delayed(node, words, verb, lambda: pass_name_on(nodes, "split"))
    assert exit_status == NoSuchThing.exit_status


def copy_ids(node, name):
    return {each["copy_id"] for each in ctl(node, "list")["deleted"] if each["name"] == name}


@pytest.mark.parametrize("option", ["--purge", "--former-on=beta"])
def test_an_erasure_leaves_the_next_deleted_volume_alone(nodes, run_delayed, option):
    alpha, name, kept = nodes["alpha"], f"late{option.partition('=')[0]}", set()

    def meanwhile():
        make(nodes, name)
        ctl(alpha, "delete", name, f"--confirm={name}")
        kept.update(copy_ids(alpha, name))

    run_delayed(alpha, ["delete", name, option, f"--confirm={name}"], "delete", meanwhile)
    assert len(kept & copy_ids(alpha, name)) == 2


def test_an_undelete_does_not_take_the_next_deleted_volume(nodes, run_delayed):
    def make_and_delete():
        make(nodes, "back")
        ctl(nodes["alpha"], "delete", "back", "--confirm=back")

    make_and_delete()
    run_delayed(nodes["alpha"], ["undelete", "back"], "undelete", make_and_delete)
    assert listed(nodes["alpha"], "back") is None


def take_anew(primary, name):
    """Give the name `good` to a snapshot of other data."""
    ctl(primary, "snapshot", "delete", name, "good")
    steps.write(primary, (0, MIB), volume=name)
    ctl(primary, "snapshot", "create", name, "good")


@pytest.mark.parametrize("asked", ["alpha", "beta", "gamma"])
def test_a_rollback_does_not_go_to_the_next_snapshot(nodes, run_delayed, asked):
    name, written = f"anew-{asked}", []
    primary = make(nodes, name)

    def meanwhile():
        take_anew(primary, name)
        written.append(steps.write(primary, (0, MIB), volume=name))

    words = ["snapshot", "rollback", name, "good", f"--confirm={name}"]
    run_delayed(nodes[asked], words, "snapshot-rollback", meanwhile)
    assert [steps.read(primary, name)] == written


def test_a_clone_does_not_copy_the_next_snapshot(nodes, run_delayed):
    primary = make(nodes, "retaken")
    words = ["clone", "retaken@good", "second"]
    run_delayed(nodes["gamma"], words, "create", lambda: take_anew(primary, "retaken"))
    assert listed(nodes["alpha"], "second") is None


def keep_a_version(node, name):
    """Give a secondary an undo version, and return it."""
    primary = wait_listed(node, name, lambda volume: volume["level"] == "ok")["primary"]
    wait_for(lambda: ctl(node, "resync", name, "--full", f"--from={primary}"))
    return wait_for(lambda: ctl(node, "undo", "list", name)["versions"])[0]


def make_with_version(nodes, name):
    """Return a node with undo version 1, and what gives that number to a later version."""
    node = nodes["beta" if make(nodes, name).name == "alpha" else "alpha"]
    first = keep_a_version(node, name)

    def pass_number_on():
        ctl(node, "undo", "delete", name, "1", f"--confirm={name}")
        wait_for(lambda: time.time() > first["made_at_s"] + 1)
        keep_a_version(node, name)

    return node, pass_number_on


def test_the_next_undo_version_is_not_deleted(nodes, run_delayed):
    node, pass_number_on = make_with_version(nodes, "undone")
    words = ["undo", "delete", "undone", "1", "--confirm=undone"]
    run_delayed(node, words, UndoDelete.verb, pass_number_on)
    assert ctl(node, "undo", "list", "undone")["versions"]


def test_the_next_undo_version_is_not_delivered(nodes, monkeypatch, tmp_path):
    node, pass_number_on = make_with_version(nodes, "imaged")

    def open_late(*arguments):
        pass_number_on()
        return Version(*arguments)

    monkeypatch.setattr("repl.disk.undo.version.Version", open_late)
    main(["--socket", str(node.control), "undo", "image", "imaged", str(tmp_path / "image")])
    assert not (tmp_path / "image").exists()


def test_a_confirmation_does_not_move_the_next_volume(nodes, monkeypatch):
    make(nodes, "asked")
    order = orders.order

    def refuse_first(*_arguments, **_options):
        monkeypatch.setattr(orders, "order", order)
        pass_name_on(nodes, "asked")
        raise NotConfirmed("The only copy of a snapshot would be lost.", "it is on beta")

    monkeypatch.setattr(orders, "order", refuse_first)
    words = ["move", "asked", "--from=beta", "--to=gamma", "--confirm=asked"]
    main(["--socket", str(nodes["alpha"].control), *words])
    assert "beta" in listed(nodes["alpha"], "asked")["nodes"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may attach")
@pytest.mark.parametrize("asked", ["primary", "secondary"])
def test_a_take_over_ends_no_hold_of_the_next_volume(nodes, monkeypatch, asked):
    name, gamma, address = f"held-{asked}", nodes["gamma"], AnyVolumes.address
    primary = make(nodes, name)
    secondary = nodes["beta" if primary.name == "alpha" else "alpha"]
    client = Client(str(gamma.control))
    number = client.run(Acquire(node="gamma"), name)["number"]

    def address_late(*arguments):
        client.run(Release(node="gamma", number=number), name)
        pass_name_on(nodes, name)
        client.run(Acquire(node="gamma"), name)
        return address(*arguments)

    monkeypatch.setattr(AnyVolumes, "address", address_late)
    node = primary if asked == "primary" else secondary
    try:
        main(["--socket", str(node.control), "attach", name, "--take-over", f"--confirm={name}"])
        assert client.volume(name)["holder"]["node"] == "gamma"
    finally:
        main(["--socket", str(node.control), "detach", name])


@pytest.mark.parametrize(
    ("words", "verb"),
    [
        (["volume", "adopt", "VOL", "--discard"], Adopt.verb),
        (["verify", "VOL", "--repair", "--from=alpha"], VerifyRepair.verb),
    ],
)
def test_no_replica_of_the_next_volume_is_overwritten(nodes, run_delayed, words, verb):
    name = f"{verb}-late"
    make(nodes, name)
    words = [*(name if each == "VOL" else each for each in words), f"--confirm={name}"]
    exit_status = run_delayed(nodes["beta"], words, verb, lambda: pass_name_on(nodes, name))
    assert exit_status == NoSuchThing.exit_status


def test_a_removal_deletes_no_data_of_the_next_stopped_volume(nodes, monkeypatch, tmp_path):
    node, name, editing = nodes["alpha"], "stopped", config_edits.editing
    words = ["volume", "remove", name, "--delete-data", f"--confirm={name}"]

    def add_stopped():
        add_to_files(node, name, tmp_path / "backing")
        write_alone(node, name)
        ctl(node, "volume", "stop", name)

    def edit_late(*arguments, **options):
        ctl(node, *words)
        add_stopped()
        return editing(*arguments, **options)

    add_stopped()
    monkeypatch.setattr(config_edits, "editing", edit_late)
    main(["--socket", str(node.control), *words])
    assert (tmp_path / "backing").exists()


def test_the_next_backing_that_waits_for_its_adoption_is_not_discarded(
    nodes, run_delayed, tmp_path
):
    node, name = nodes["alpha"], "foreign"

    def add_foreign(backing):
        backing.write_bytes(os.urandom(4 * MIB))
        add_to_files(node, name, backing)

    def meanwhile():
        ctl(node, "volume", "remove", name, f"--confirm={name}")
        add_foreign(tmp_path / "next")

    add_foreign(tmp_path / "first")
    words = ["volume", "adopt", name, "--discard", f"--confirm={name}"]
    assert run_delayed(node, words, Adopt.verb, meanwhile) == NoSuchThing.exit_status


def test_a_restore_leaves_a_volume_alone_that_has_got_a_free_name(nodes, monkeypatch, tmp_path):
    node = make(nodes, "backed")
    store = back_up(node, "backed", tmp_path)
    (backup,) = ctl(node, "backup", "list", *store)["backups"]
    choose, written = choosing.named, []

    def choose_slowly(*arguments):
        if make(nodes, "free") is not node:
            ctl(node, "switch", "free")
        written.append(steps.write(node, (0, MIB), volume="free"))
        return choose(*arguments)

    monkeypatch.setattr(choosing, "named", choose_slowly)
    words = ["backup", "restore", *store, backup["id"], "--volume=free", "--confirm=free"]
    main(["--socket", str(node.control), *words])
    assert [steps.read(node, "free")] == written


def delete_unreported(nodes, name, stack):
    """Delete a volume, whose nodes put it into their wastebaskets only once `stack` is closed."""
    for each in ("alpha", "beta"):
        nodes[each].freeze()
        stack.callback(nodes[each].thaw)
    for each in ("alpha", "beta"):
        wait_down(nodes["gamma"], each)
    ctl(nodes["gamma"], "delete", name, "--background", f"--confirm={name}")


def test_a_purge_leaves_the_next_deleted_volume_alone_before_it_is_reported(nodes, run_delayed):
    words = ["delete", "unreported", "--purge", "--background", "--confirm=unreported"]
    with contextlib.ExitStack() as stack:

        def meanwhile():
            make(nodes, "unreported")
            delete_unreported(nodes, "unreported", stack)

        exit_status = run_delayed(nodes["gamma"], words, "delete", meanwhile)
    wait_all_up(nodes.all)
    assert exit_status == NoSuchThing.exit_status


def test_a_purge_erases_a_deleted_volume_that_is_reported_meanwhile(nodes, run_delayed):
    make(nodes, "prompt")
    words = ["delete", "prompt", "--purge", "--confirm=prompt"]
    with contextlib.ExitStack() as stack:

        def meanwhile():
            stack.close()
            wait_for(lambda: copy_ids(nodes["gamma"], "prompt"))

        delete_unreported(nodes, "prompt", stack)
        exit_status = run_delayed(nodes["gamma"], words, "delete", meanwhile)
    wait_all_up(nodes.all)
    assert exit_status == 0


def test_an_undelete_does_not_take_the_volume_that_was_in_service(nodes, run_delayed):
    def delete():
        ctl(nodes["alpha"], "delete", "twice", "--confirm=twice")

    make(nodes, "twice")
    delete()
    make(nodes, "twice")
    run_delayed(nodes["alpha"], ["undelete", "twice", "--as=earlier"], "undelete", delete)
    assert listed(nodes["alpha"], "earlier") is None


def pass_name_on_at(nodes, name, node):
    if pass_name_on(nodes, name) is not node:
        ctl(node, "switch", name)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may attach")
def test_a_new_local_device_does_not_lead_to_the_next_volume(nodes, monkeypatch):
    node, address = make(nodes, "local"), AnyVolumes.address

    def address_late(*arguments):
        pass_name_on_at(nodes, "local", node)
        return address(*arguments)

    monkeypatch.setattr(AnyVolumes, "address", address_late)
    try:
        assert main(["--socket", str(node.control), "attach", "local"]) == NoSuchThing.exit_status
    finally:
        main(["--socket", str(node.control), "detach", "local"])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may attach")
def test_a_mount_makes_no_filesystem_on_the_next_volume(nodes, monkeypatch, tmp_path):
    node, address = make(nodes, "blank"), AnyVolumes.address

    def address_late(*arguments):
        pass_name_on_at(nodes, "blank", node)
        return address(*arguments)

    monkeypatch.setattr(AnyVolumes, "address", address_late)
    if main(["--socket", str(node.control), "mount", "blank", str(tmp_path), "--mkfs=ext4"]) == 0:
        ctl(node, "umount", str(tmp_path))
    assert not any(steps.read(node, "blank"))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may attach")
def test_the_device_of_the_next_volume_is_not_delivered(nodes, monkeypatch):
    node, locked = make(nodes, "shown"), Attachments.locked

    def lock_late(*arguments):
        monkeypatch.setattr(Attachments, "locked", locked)
        pass_name_on_at(nodes, "shown", node)
        ctl(node, "attach", "shown")
        return locked(*arguments)

    monkeypatch.setattr(Attachments, "locked", lock_late)
    try:
        assert main(["--socket", str(node.control), "attach", "shown"]) == NoSuchThing.exit_status
    finally:
        main(["--socket", str(node.control), "detach", "shown"])
