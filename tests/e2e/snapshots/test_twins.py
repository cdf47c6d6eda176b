"""A clone of both nodes backs up into the store of the original."""

import shutil

import pytest

from tests.e2e.snapshots.steps import SIZE_BYTES, write
from tests.e2e.snapshots.test_lines import KEEP_ONE, give_schedule, image_of, store_of
from tests.e2e.snapshots.test_scheduled_backups import ids, is_done, shown
from tests.e2e.snapshots.test_standby import Site
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.fixture
def home(served):
    site = Site(served, served.folder)
    site.back_up()
    return site


@pytest.fixture
def clone(home):
    """A copy of both stopped nodes, without a primary. Alpha is the original's primary."""
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        for original in home.pair.nodes:
            original.stop()
        for original, copy in zip(home.pair.nodes, pair.nodes, strict=True):
            left_out = shutil.ignore_patterns("machine.json", "*.sock")
            shutil.copytree(original.folder, copy.folder, ignore=left_out, dirs_exist_ok=True)
            copy.write_config()
        home.pair.start_in_sync(home.alpha)
        pair.start_in_sync()
        yield pair


def back_up_on(home, node):
    node.promote()
    write(node, (0, MIB))
    return home.back_up(node=node)


@pytest.mark.parametrize("primary", ["alpha", "beta"])
def test_latest_is_refused_once_both_have_backed_up(home, clone, primary):
    home.back_up()
    back_up_on(home, getattr(clone, primary))
    image = str(clone.folder / "image")
    assert home.code("restore", *home.store, "latest", image, node=clone.alpha) == "LINES_COMPETE"


def test_a_clones_backup_of_an_earlier_generation_is_noticed(home, clone):
    back_up_on(home, clone.alpha)
    home.alpha.ctl_ok("demote", "r0")
    home.alpha.promote()
    home.back_up()
    assert home.code("restore", *home.store, "latest", "absent") == "LINES_COMPETE"


def test_the_original_does_not_restore_the_clones_first_backup(home, clone):
    back_up_on(home, clone.alpha)
    onto = ("--volume", "r0", "--confirm", "r0")
    assert home.code("restore", *home.store, "latest", *onto) == "LINES_COMPETE"


@pytest.mark.parametrize("primary", ["alpha", "beta"])
def test_the_clones_backup_neither_stands_for_the_originals_nor_displaces_it(home, clone, primary):
    back_up_on(home, getattr(clone, primary))
    before = ids(store_of(home))
    give_schedule(home, home.beta, KEEP_ONE)
    give_schedule(home, home.alpha, KEEP_ONE)
    for node in home.pair.nodes:
        shown(node, lambda found: is_done(found) and found["last_id"] not in before)
    assert set(before) < set(ids(store_of(home)))


def test_an_overruling_backup_is_the_latest(home, clone):
    back_up_on(home, clone.alpha)
    home.run("create", "r0", *home.store, "--overrule")
    content = write(home.alpha, (0, MIB))
    home.back_up()
    assert image_of(home, "latest") == content


def test_a_backup_that_a_node_has_missed_is_no_clones(home):
    alpha, beta = home.pair.nodes
    beta.stop()
    home.back_up()
    beta.start()
    home.pair.wait_in_sync()
    alpha.ctl_ok("demote", "r0")
    beta.promote()
    home.run("restore", *home.store, "latest", "--volume", "r0", "--confirm", "r0", node=beta)
    content = write(beta, (0, MIB))
    home.run("create", "r0", *home.store, "--here", node=beta)
    assert image_of(home, "latest") == content


def test_a_backup_that_a_reverted_secondary_has_forgotten_is_no_clones(home):
    alpha, beta = home.pair.nodes
    image = home.pair.folder / "machine"
    beta.stop()
    shutil.copytree(beta.folder, image, ignore=shutil.ignore_patterns("*.sock"))
    beta.start()
    home.pair.wait_in_sync()
    assert home.back_up()["node"] == "beta"
    beta.stop()
    shutil.rmtree(beta.state_dir)
    shutil.copytree(image, beta.folder, dirs_exist_ok=True)
    beta.start()
    wait_for(lambda: beta.link_code() == "LINK_REFUSED", what="the handshake is refused")
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
    home.pair.wait_in_sync()
    content = write(alpha, (0, MIB))
    home.back_up()
    assert image_of(home, "latest") == content
