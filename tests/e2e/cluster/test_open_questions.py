"""What a command would destroy changes while its question is open."""

import contextlib
import shutil
from dataclasses import replace
from unittest import mock

import pytest

from repl.cli.main import main
from repl.messages.errors import NotConfirmed
from tests.cli.commands.test_role import at_a_terminal
from tests.e2e.cluster.test_delayed_commands import copy_ids, make, run_delayed  # noqa: F401
from tests.e2e.cluster.test_wastebasket import create, start
from tests.e2e.growth.test_grow_over_data import append_ext4, behind_the_end
from tests.e2e.replication import test_split_brain as split
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_rollback import slow, start_rollback  # noqa: F401 (a fixture)
from tests.e2e.snapshots.test_standby import site  # noqa: F401 (a fixture)
from tests.e2e.verify import test_damage
from tests.e2e.verify.test_verify import UNSAMPLED, damage
from tests.support.daemon import MIB, finish, wait_for
from tests.support.listing import ctl
from tests.support.nodes import Nodes
from tests.support.pair import Pair
from tests.support.three_replicas import running_nodes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes():
    with running_nodes(3, cluster=('commands = "/usr/bin"',)) as found:
        yield found


@pytest.fixture
def answer_late(monkeypatch):
    """Return what runs `replctl` at a terminal, and types a name after `meanwhile`."""

    def run(node, words, name, meanwhile):
        def type_name():
            meanwhile()
            return f"{name}\n"

        typing = mock.Mock(side_effect=type_name)
        at_a_terminal(monkeypatch, "")
        monkeypatch.setattr("sys.stdin", mock.Mock(readline=typing))
        exit_status = main(["--socket", str(node.control), *words])
        typing.assert_called_once()
        return exit_status

    return run


def make_with_former(nodes, name):
    """Create a volume on alpha and gamma, of which beta keeps a former replica."""
    make(nodes, name)
    ctl(nodes["alpha"], "move", name, "--from=beta", "--to=gamma")
    wait_for(lambda: copy_ids(nodes["alpha"], name))


def test_the_former_replica_that_was_shown_is_erased(nodes, answer_late):
    make_with_former(nodes, "shown")
    answer_late(nodes["alpha"], ["delete", "shown", "--former-on=beta"], "shown", lambda: None)
    assert not copy_ids(nodes["alpha"], "shown")


@pytest.mark.parametrize("event", ["move", "delete"])
def test_a_replica_that_was_in_service_is_not_erased(nodes, answer_late, event):
    alpha, name, later = nodes["alpha"], f"after-{event}", set()
    make_with_former(nodes, name)
    ctl(alpha, "move", name, "--from=gamma", "--to=beta")
    words = {"move": ["--from=beta", "--to=gamma"], "delete": [f"--confirm={name}"]}

    def meanwhile():
        shown = copy_ids(alpha, name)
        ctl(alpha, event, name, *words[event])
        later.update(wait_for(lambda: copy_ids(alpha, name) - shown))

    answer_late(alpha, ["delete", name, "--former-on=beta"], name, meanwhile)
    assert later <= copy_ids(alpha, name)


def test_a_repair_copies_no_damage_that_was_found_meanwhile(small_pair, answer_late):
    alpha, beta = small_pair.alpha, small_pair.beta
    later = UNSAMPLED + 2 * test_damage.BLOCK
    test_damage.start_covered(small_pair)
    damage(beta, UNSAMPLED)
    test_damage.named(alpha)

    def meanwhile():
        damage(alpha, later)
        test_damage.named(alpha)

    answer_late(alpha, ["verify", "r0", "--repair", "--from=alpha"], "r0", meanwhile)
    assert test_damage.read(alpha, later) == test_damage.block_at(later)


def end_undo(node):
    """Restart a node without space for undo versions."""
    node.volumes = tuple(
        replace(each, options=(*each.options, "undo_size = 0")) for each in node.volumes
    )
    node.write_config()
    node.stop()
    node.start()


@pytest.mark.parametrize(
    "words", ["verify r0 --repair --from=alpha", "resync r0 --full --from=alpha"]
)
def test_nothing_is_overwritten_without_the_promised_undo(small_pair, answer_late, words):
    alpha, beta = small_pair.nodes
    test_damage.start_covered(small_pair)
    damage(beta, UNSAMPLED)
    test_damage.named(alpha)

    def meanwhile():
        end_undo(beta)
        small_pair.wait_in_sync()

    assert answer_late(beta, words.split(), "r0", meanwhile) == NotConfirmed.exit_status


def test_no_resolution_lacks_the_promised_undo(answer_late, ledger):
    with Pair.make(counted=True) as pair:
        beta = pair.beta
        pair.start_in_sync(primary=pair.alpha)
        split.write_apart(pair, pair.wire, ledger)
        split.demote(beta)

        def meanwhile():
            end_undo(beta)
            split.wait_split(pair)

        words = ["splitbrain", "resolve", "r0", "--keep=alpha"]
        assert answer_late(beta, words, "r0", meanwhile) == NotConfirmed.exit_status


def test_a_later_split_brain_is_not_resolved(answer_late, ledger):
    with Pair.make(counted=True) as pair:

        def diverge():
            split.write_apart(pair, pair.wire, ledger)
            split.demote(pair.beta)

        def meanwhile():
            split.resolve(pair.alpha, "alpha")
            pair.wait_in_sync()
            diverge()

        pair.start_in_sync(primary=pair.alpha)
        diverge()
        words = ["splitbrain", "resolve", "r0", "--keep=alpha"]
        assert answer_late(pair.alpha, words, "r0", meanwhile) == NotConfirmed.exit_status


@pytest.mark.parametrize("words", ["remove r0 --delete-data", "adopt r0 --discard"])
def test_a_replica_that_has_become_the_only_copy_stays(small_pair, answer_late, words):
    alpha, beta = small_pair.alpha, small_pair.beta
    small_pair.start_in_sync(primary=alpha)

    def meanwhile():
        beta.stop()
        steps.write(alpha, (0, MIB))
        split.demote(alpha)

    exit_status = answer_late(alpha, ["volume", *words.split()], "r0", meanwhile)
    assert exit_status == NotConfirmed.exit_status


def test_a_deletion_that_promised_the_wastebasket_does_not_erase(answer_late):
    with Nodes.make(2) as nodes:
        alpha, beta = start(nodes)
        create(alpha)

        def meanwhile():
            for node in (alpha, beta):
                node.cluster = ("keep_deleted = 0",)
                node.write_config()
                ctl(node, "config", "reload")
            wait_for(lambda: not any(it["keep_deleted_s"] for it in ctl(alpha, "list")["nodes"]))

        assert answer_late(alpha, ["delete", "db"], "db", meanwhile) == NotConfirmed.exit_status


@pytest.mark.parametrize(
    "words", ["snapshot create {} later", "set {} start=command:/usr/bin/true"]
)
def test_a_purge_takes_no_later_snapshot_or_service(nodes, answer_late, words):
    name = f"purge-{words.split()[0]}"
    primary = make(nodes, name)

    def meanwhile():
        ctl(primary, *words.format(name).split())

    exit_status = answer_late(primary, ["delete", name, "--purge"], name, meanwhile)
    assert exit_status == NotConfirmed.exit_status


def test_a_client_may_leave_while_a_deletion_asks(nodes, answer_late):
    primary = make(nodes, "left")
    with contextlib.ExitStack() as stack:
        stack.enter_context(steps.connected(primary, "left"))
        assert answer_late(primary, ["delete", "left"], "left", stack.close) == 0


def test_a_resolution_discards_no_later_writes(answer_late, ledger):
    with Pair.make(counted=True) as pair:
        pair.start_in_sync(primary=pair.alpha)
        split.write_apart(pair, pair.wire, ledger)

        def meanwhile():
            steps.write(pair.beta, (8 * MIB, MIB))
            split.demote(pair.beta)

        words = ["splitbrain", "resolve", "r0", "--keep=alpha"]
        assert answer_late(pair.beta, words, "r0", meanwhile) == NotConfirmed.exit_status


def test_a_grow_does_not_zero_a_backing_that_came_later(small_pair, answer_late):
    alpha, beta = small_pair.nodes
    small_pair.start_in_sync(primary=alpha)
    behind = []

    def meanwhile():
        beta.stop()
        former = beta.backing()
        beta.disk_folder = beta.folder / "other"
        beta.disk_folder.mkdir()
        shutil.copy(former, beta.backing())
        behind.append(append_ext4(beta.backing()))
        beta.write_config()
        beta.start()
        beta.wait_volume(lambda v: v["problem"], "refuses the other backing")
        beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm=r0")
        small_pair.wait_in_sync()

    answer_late(alpha, ["volume", "grow", "r0", "+1M", "--overwrite=beta"], "r0", meanwhile)
    assert [behind_the_end(beta.backing())] == behind


def test_a_later_rollback_is_not_abandoned(slow, answer_late):  # noqa: F811
    pair, disk, good, bad = slow
    alpha = pair.alpha

    def meanwhile():
        command = start_rollback(alpha)
        alpha.wait_volume(lambda _: alpha.backing().read_bytes() != bad, "has begun")
        alpha.kill()
        finish(command, 60)
        disk.heal()
        for node in pair.nodes:
            steps.spoil(node, good[-4096:])
        alpha.start()
        alpha.wait_open()
        alpha.wait_volume(lambda v: v["snapshots"]["rollback"]["problem"], "is stuck")
        pair.wait_in_sync()

    answer_late(alpha, ["snapshot", "rollback", "r0", "--abandon"], "r0", meanwhile)
    assert not alpha.volume()["serving"]


def test_a_standby_that_was_activated_meanwhile_keeps_its_data(site, answer_late):  # noqa: F811
    alpha, written = site.alpha, []
    follow = ("follow", *site.store, "r0", "far")
    site.back_up()
    site.run(*follow)

    def meanwhile():
        site.run("activate", "far")
        written.append(steps.write(alpha, (0, 4096), volume="far"))

    answer_late(alpha, ["backup", *follow], "far", meanwhile)
    assert [steps.read(alpha, "far")] == written


def test_a_delayed_follow_keeps_what_the_standby_has_got_meanwhile(site, run_delayed):  # noqa: F811
    alpha, newer = site.alpha, []
    follow = ("follow", *site.store, "r0", "far", "--confirm=far")
    site.back_up()
    site.run(*follow)

    def meanwhile():
        newer.append(steps.write(alpha, (0, 4096)))
        site.back_up()
        site.run("update", "far")

    run_delayed(alpha, ["backup", *follow], "restore-begin", meanwhile)
    kept = [name for name in steps.holders(alpha, "far") if name.startswith("before-restore")]
    assert [steps.read(alpha, f"far@{name}") for name in kept] == newer


@pytest.mark.parametrize("event", ["rename", "delete"])
def test_a_deletion_fails_if_its_name_has_passed_on(nodes, answer_late, event):
    alpha, name = nodes["alpha"], f"passed-{event}"
    make(nodes, name)
    words = {"rename": f"{name}-aside", "delete": f"--confirm={name}"}

    def meanwhile():
        ctl(alpha, event, name, words[event])
        make(nodes, name)

    assert answer_late(alpha, ["delete", name], name, meanwhile) == NotConfirmed.exit_status
