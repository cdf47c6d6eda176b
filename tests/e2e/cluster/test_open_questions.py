"""What a command would destroy changes while its question is open."""

from unittest import mock

import pytest

from repl.cli.main import main
from repl.messages.errors import NotConfirmed
from tests.cli.commands.test_role import at_a_terminal
from tests.e2e.cluster.test_delayed_commands import copy_ids, make
from tests.e2e.replication import test_split_brain as split
from tests.e2e.snapshots import steps
from tests.e2e.verify import test_damage
from tests.e2e.verify.test_verify import UNSAMPLED, damage
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl
from tests.support.pair import Pair
from tests.support.three_replicas import running_nodes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes():
    with running_nodes(3) as found:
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
