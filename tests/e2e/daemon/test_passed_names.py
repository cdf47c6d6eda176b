"""In the configuration files, a volume gets a name that another one has had."""

import pytest

from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, VolumeSpec
from tests.support.listing import code_of, ctl
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.fixture
def pair():
    """The volumes `a` and `b`, each with a snapshot and without a primary."""
    with Pair.make((VolumeSpec("a", 4 * MIB), VolumeSpec("b", 4 * MIB))) as pair:
        pair.start_in_sync(pair.alpha, ("a", "b"))
        for name in "ab":
            ctl(pair.alpha, "snapshot", "create", name, f"of-{name}")
            ctl(pair.alpha, "demote", name)
        yield pair


def configure(node, **backings):
    """Give each named volume the backing that was made for another name."""
    node.volumes = tuple(VolumeSpec(name, 4 * MIB) for name in backings)
    node.backing = lambda name: node.folder / f"{backings[name]}.img"
    node.write_config()


def reload(node, **backings):
    configure(node, **backings)
    ctl(node, "config", "reload")


def snapshots(node, name):
    node.wait_open(name)
    return [each["name"] for each in ctl(node, "snapshot", "list", name)["snapshots"]]


def test_swapped_names_lead_to_no_discard_and_can_be_put_back(pair):
    beta = pair.beta
    reload(beta, a="b", b="a")
    beta.stop()
    beta.start()
    assert "adopt" not in beta.wait_closed("a")["problem"]["next"]
    assert code_of(beta, "volume", "adopt", "a", "--discard", "--confirm=a") == "BACKING_FOREIGN"
    beta.wait_closed("b")
    reload(beta, a="a", b="b")
    pair.wait_in_sync("a")
    pair.wait_in_sync("b")


def test_a_removed_volume_keeps_its_snapshots_if_it_returns_beside_a_namesake(pair):
    for node in pair.nodes:
        reload(node, b="b")
    for node in pair.nodes:
        reload(node, a="new", old="a", b="b")
    assert snapshots(pair.alpha, "old") == ["of-a"]


def test_the_backups_follow_their_volume_through_a_swap(pair):
    alpha, store = pair.alpha, str(pair.folder / "store")
    ctl(alpha, "backup", "init", store, "--no-key")

    def back_up(name):
        pair.wait_in_sync(name)
        alpha.promote(name)
        made = ctl(alpha, "backup", "create", name, store)
        ctl(alpha, "demote", name)
        return made["id"]

    of_a, of_b = back_up("a"), back_up("b")
    for backings in ({"t": "a", "b": "b"}, {"t": "a", "a": "b"}, {"b": "a", "a": "b"}):
        for node in pair.nodes:
            reload(node, **backings)
    expected = {of_a: "b", of_b: "a", back_up("a"): "a", back_up("b"): "b"}
    listed = ctl(alpha, "backup", "list", store)["backups"]
    assert {each["id"]: each["volume"] for each in listed} == expected


def test_latest_is_not_the_backup_of_the_volume_that_had_the_name(pair):
    alpha, store = pair.alpha, str(pair.folder / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    ctl(alpha, "backup", "create", "a", store)
    for backings in ({"t": "a", "b": "b"}, {"t": "a", "a": "b"}):
        for node in pair.nodes:
            reload(node, **backings)
    pair.wait_in_sync("a")
    alpha.promote("a")
    onto = ("--volume", "a", "--confirm", "a")
    assert code_of(alpha, "backup", "restore", store, "a@latest", *onto) == "LINES_COMPETE"
    assert code_of(alpha, "backup", "prune", store, "--delete", "a@latest") == "LINES_COMPETE"
    assert code_of(alpha, "backup", "follow", store, "a", "a", "--confirm=a") == "LINES_COMPETE"


def test_the_rules_for_a_name_delete_no_backup_of_the_volume_that_had_it(pair):
    alpha, store = pair.alpha, str(pair.folder / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    for _ in range(2):
        ctl(alpha, "backup", "create", "a", store)
    for backings in ({"t": "a", "b": "b"}, {"t": "a", "a": "b"}):
        for node in pair.nodes:
            reload(node, **backings)
    for name in "at":
        pair.wait_in_sync(name)
    prune = ("backup", "prune", store, "--volume", "a", "--keep-last", "1")
    assert code_of(alpha, *prune) == "LINES_COMPETE"
    ctl(alpha, "backup", "create", "t", store)
    ctl(alpha, "backup", "create", "a", store)
    assert ctl(alpha, *prune)["deleted"] == []


def test_latest_is_not_the_backup_of_a_removed_volume_whose_name_was_taken(pair):
    alpha, store = pair.alpha, str(pair.folder / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    for name in "ab":
        ctl(alpha, "backup", "create", name, store)
    for backings in ({"b": "b"}, {"a": "b"}):
        for node in pair.nodes:
            reload(node, **backings)
    pair.wait_in_sync("a")
    alpha.promote("a")
    onto = ("--volume", "a", "--confirm", "a")
    assert code_of(alpha, "backup", "restore", store, "a@latest", *onto) == "LINES_COMPETE"


def test_latest_is_not_the_backup_from_before_a_rename_that_was_taken_back(pair):
    alpha, beta = pair.nodes
    store = str(pair.folder / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    ctl(alpha, "backup", "create", "a", store, "--here")
    beta.promote("a")
    alpha.stop()  # so it cannot tell the next backup from a clone's, and marks no rename
    ctl(beta, "backup", "create", "a", store, "--here")
    alpha.start()
    pair.wait_in_sync("a")
    ctl(beta, "demote", "a")
    for node in pair.nodes:
        reload(node, t="a", b="b")
    pair.wait_in_sync("t")
    ctl(alpha, "backup", "create", "t", store, "--here")
    for node in pair.nodes:
        reload(node, a="a", b="b")
    pair.wait_in_sync("a")
    image = str(pair.folder / "image")
    assert code_of(alpha, "backup", "restore", store, "a@latest", image) == "LINES_COMPETE"


def back_up_and_rename_a(pair):
    """Back `a` up, call it `t`, and return the store."""
    store = str(pair.folder / "store")
    ctl(pair.alpha, "backup", "init", store, "--no-key")
    ctl(pair.alpha, "backup", "create", "a", store)
    for node in pair.nodes:
        reload(node, t="a", b="b")
    pair.wait_in_sync("t")
    return store


def test_a_prune_for_one_volume_does_not_delete_the_latest_backup_of_another(pair):
    alpha, store = pair.alpha, back_up_and_rename_a(pair)
    ctl(alpha, "backup", "create", "t", store)
    add_blank_a(pair)
    prune = ("backup", "prune", store, "--volume", "a", "--delete", "latest")
    assert code_of(alpha, *prune) == "NO_SUCH_BACKUP"


def stop(node, name):
    ctl(node, "volume", "stop", name)


def lose_backing(node, name):
    stop(node, name)
    node.backing(name).unlink()
    code_of(node, "volume", "start", name)
    node.wait_closed(name)


@pytest.mark.parametrize("close", [stop, lose_backing])
def test_a_renamed_volume_that_is_not_open_still_claims_its_backups(pair, close):
    alpha, store = pair.alpha, back_up_and_rename_a(pair)
    for node in pair.nodes:
        reload(node, t="a", a="b")
    pair.wait_in_sync("a")
    alpha.promote("a")
    close(alpha, "t")
    onto = ("--volume", "a", "--confirm", "a")
    assert code_of(alpha, "backup", "restore", store, "a@latest", *onto) == "LINES_COMPETE"


def add_blank_a(pair):
    reload(pair.alpha, t="a", b="b", a="new")
    pair.alpha.wait_open("a")


def add_stopped_a(pair):
    for node in pair.nodes:
        reload(node, t="a", a="b")
    pair.wait_in_sync("a")
    stop(pair.alpha, "a")


@pytest.mark.parametrize("pass_name_on", [add_blank_a, add_stopped_a])
def test_the_backups_follow_a_rename_although_the_namesake_shows_no_id(pair, pass_name_on):
    alpha, store = pair.alpha, back_up_and_rename_a(pair)
    pass_name_on(pair)
    ctl(alpha, "backup", "create", "t", store, "--here")
    listed = ctl(alpha, "backup", "list", store)["backups"]
    assert [each["volume"] for each in listed] == ["t", "t"]


def replace_a(pair):
    """Remove `a`, and give its name to a new volume that takes a snapshot."""
    for backings in ({"b": "b"}, {"a": "new", "b": "b"}):
        for node in pair.nodes:
            reload(node, **backings)
    pair.wait_in_sync("a")
    pair.alpha.promote("a")
    ctl(pair.alpha, "snapshot", "create", "a", "of-new")
    ctl(pair.alpha, "demote", "a")


def test_a_volume_that_is_made_anew_gets_the_latest_backup_of_its_name(pair):
    alpha, store = pair.alpha, str(pair.folder / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    made = {name: ctl(alpha, "backup", "create", name, store)["id"] for name in "ab"}
    replace_a(pair)
    stop(alpha, "b")
    alpha.promote("a")
    onto = ("--volume", "a", "--confirm", "a")
    assert ctl(alpha, "backup", "restore", store, "a@latest", *onto)["id"] == made["a"]


def test_a_removed_volume_keeps_its_snapshots_while_another_has_its_name(pair):
    replace_a(pair)
    for node in pair.nodes:
        reload(node, a="new", old="a", b="b")
    pair.wait_in_sync("old")
    assert [snapshots(pair.alpha, name) for name in ("old", "a")] == [["of-a"], ["of-new"]]


def test_a_removed_volume_gets_its_name_back_with_its_snapshots(pair):
    replace_a(pair)
    for backings in ({"b": "b"}, {"a": "a", "b": "b"}):
        for node in pair.nodes:
            reload(node, **backings)
    assert snapshots(pair.alpha, "a") == ["of-a"]


def test_a_replaced_backing_does_not_return_as_a_twin_of_its_volume(pair):
    beta = pair.beta
    reload(beta, b="b")
    reload(beta, a="new", b="b")
    pair.wait_in_sync("a")
    reload(beta, a="new", old="a", b="b")
    assert beta.wait_closed("old")["problem"]["code"] == "BACKING_UNKNOWN"
    ctl(beta, "volume", "adopt", "old")


def rename_and_reuse_by_reloads(node):
    reload(node, old="a", b="b")
    node.wait_open("old")
    reload(node, old="a", b="b", a="new")


def rename_and_reuse_in_a_restart(node):
    node.stop()
    configure(node, old="a", b="b", a="new")
    node.start()
    node.wait_open("old")
    for action in ("stop", "start"):  # it may have found the metadata of the renamed volume
        ctl(node, "volume", action, "a")


@pytest.mark.parametrize("change", [rename_and_reuse_by_reloads, rename_and_reuse_in_a_restart])
def test_a_reused_name_waits_until_the_peer_has_renamed_too(pair, change):
    alpha = pair.alpha
    alpha.promote("a")
    content = steps.write(alpha, (0, MIB), volume="a")
    ctl(alpha, "demote", "a")
    change(alpha)
    for node in pair.nodes:
        node.wait_volume(lambda it: "in the files of beta too" in it["next"], "is refused", "a")
    change(pair.beta)
    for name in ("a", "old"):
        pair.wait_in_sync(name)
        alpha.promote(name)
    assert not any(steps.read(alpha, "a"))
    assert steps.read(alpha, "old") == content


def test_a_waiting_namesake_learns_that_the_removed_volume_is_back(pair):
    alpha, beta = pair.nodes
    beta.stop()
    reload(alpha, b="b")
    reload(alpha, a="new", b="b")
    alpha.wait_open("a")
    reload(alpha, a="new", old="a", b="b")
    alpha.wait_open("old")
    beta.start()
    alpha.wait_volume(lambda it: "in the files of beta too" in it["next"], "is refused", "a")
