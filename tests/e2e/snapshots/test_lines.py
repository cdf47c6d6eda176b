"""Backups after forced promotions, activations, repairs and wrong clocks, on real daemons."""

import dataclasses
import json
import shutil
import time

import pytest

from repl.api.commands import BackupDue, RestoreBegin, RestoreWrite
from repl.backup.store.directory import Directory
from repl.backup.store.keys import read_key
from repl.backup.store.manifest import new_id
from repl.backup.store.store import Store
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, read, write
from tests.e2e.snapshots.test_scheduled_backups import RARELY, configure, ids, is_done, shown
from tests.e2e.snapshots.test_standby import VOLUMES, Site
from tests.e2e.verify.test_verify import damage, verify
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_3, released_tree

pytestmark = pytest.mark.slow

KEEP_ONE = RARELY + "keep = { last = 1 }\n"


@pytest.fixture
def home(served):
    """A pair whose nodes can name its store `far`."""
    return Site(served, served.folder)


@pytest.fixture
def far():
    """The primary of a far site, with a blank r0."""
    with Pair.make(VOLUMES[:1]) as pair:
        pair.start_in_sync(primary=pair.alpha)
        yield pair.alpha


def store_of(site):
    return Store.open(Directory(site.path), read_key(site.path.with_name("key")))


def image_of(site, name):
    path = site.path.with_name("image")
    path.unlink(missing_ok=True)
    site.run("restore", *site.store, name, str(path))
    return path.read_bytes()


def follow(site, node, *more, every="1d"):
    return site.run("follow", *site.store, "r0", "r0", "--every", every, *more, node=node)


def give_schedule(site, node, lines=KEEP_ONE):
    configure(node, lines, url=site.path, key_file=site.path.with_name("key"))


def test_a_forced_promotion_buries_no_backup_and_no_standby_follows_it_unasked(home, far):
    alpha, beta = home.pair.nodes
    stale = write(alpha, (0, MIB))
    beta.stop()
    good = write(alpha, (0, 2 * MIB))
    kept = home.back_up()
    follow(home, far, every="1s")
    alpha.kill()
    beta.start()
    beta.promote("r0", "--lose-data", "r0")
    line = beta.volume()["line"]
    assert line["parent"] == kept["line"] != line["id"]

    give_schedule(home, beta)
    status = shown(beta, lambda found: is_done(found) and found["checked_age_s"] is not None)
    assert ids(store_of(home)) == [status["last_id"], kept["id"]] and status["notice"]
    assert line["id"] in beta.ctl("status", "r0").stdout
    assert home.run("prune", *home.store, "--keep-last", "1")["deleted"] == []
    assert home.code("restore", *home.store, "latest", "absent") == "LINES_COMPETE"

    problem = wait_for(lambda: far.volume()["standby"]["problem"], what="the standby asks")
    assert problem["code"] == home.code("activate", "r0", node=far) == "STANDBY_OTHER_LINE"
    assert read(far, "r0") == good
    undo = follow(home, far, "--line", line["id"], "--confirm", "r0")["undo"]
    home.run("update", "r0", node=far)
    home.run("create", "r0", *home.store, node=beta)
    home.run("update", "r0", node=far)
    assert (read(far, "r0"), read(far, f"r0@{undo}")) == (stale, good)
    home.run("prune", *home.store, "--delete-line", kept["line"])
    assert image_of(home, "latest") == stale


def test_an_old_site_that_returns_is_told_and_never_displaces_the_far_one(home, far):
    alpha, beta = home.pair.nodes
    write(alpha, (0, MIB))
    home.back_up()
    follow(home, far, every="1s")
    home.path.rename(away := home.path.with_name("away"))
    home.run("activate", "r0", "--as-is", node=far)
    far.stop()
    far.start()
    wait_for(lambda: far.ctl("promote", "r0").returncode == 0)
    wait_for(lambda: far.events("ACTIVATION_UNMARKED"))
    away.rename(home.path)
    far.wait_volume(lambda volume: not volume["unmarked"], "has marked the store")

    # The old site reaches its period first, even after a forced promotion.
    alpha.kill()
    beta.wait_alone()
    beta.promote("r0", "--peer-dead", "alpha")
    give_schedule(home, beta)
    assert shown(beta, lambda found: found["failure"])["failure"]["code"] == "BACKUP_FOREIGN"
    assert len(ids(store_of(home))) == 1
    current = write(far, (MIB, 4096))
    made = home.back_up(node=far)
    give_schedule(home, far)
    shown(far, lambda found: is_done(found) and found["last_id"] == made["id"])
    assert made["read_bytes"] == MIB

    # The way home begins a line that no mark displaces.
    assert follow(home, beta, "--confirm", "r0")["id"] == made["id"]
    home.run("activate", "r0", node=beta)
    assert read(beta, "r0") == current
    shown(beta, lambda found: is_done(found) and found["last_id"] > made["id"])
    steps.run(far, BackupDue())
    assert shown(far, lambda found: found["failure"])["failure"]["code"] == "BACKUP_FOREIGN"
    assert home.back_up(node=far)["warnings"] and far.volume()["backup"]["failure"]
    home.run("create", "r0", *home.store, "--overrule", node=far)
    shown(far, is_done)


@pytest.mark.parametrize("mending", ["repair", "resync"])
def test_bytes_that_the_peer_has_backed_up_and_then_lost_leave_the_next_backup(mending):
    with Pair.make((VolumeSpec("r0", SIZE_BYTES, ("digests = false",)),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        site, good = Site(pair, pair.folder), write(pair.alpha, (0, 3 * MIB))
        damage(pair.beta, MIB + 8192)
        assert image_of(site, site.back_up()["id"]) != good
        if mending == "repair":
            verify(pair.alpha, exit_status=10)
            verify(pair.alpha, "--repair", "--from", "alpha", "--confirm", "r0")
        else:
            pair.beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
            wait_for(lambda: pair.beta.backing().read_bytes() == good)
            pair.wait_in_sync()
        made = site.run("create", "r0", *site.store, "--here")
        assert made["read_bytes"] == MIB and image_of(site, made["id"]) == good


def test_a_schedule_mends_names_what_it_cannot_and_no_restart_hides_that(home):
    alpha, store = home.alpha, store_of(home)
    write(alpha, (0, 2 * MIB))
    old = home.back_up()["id"]
    content = write(alpha, (0, MIB))
    home.back_up()
    for name in store.page(store.manifest(old).page(0))[:2]:
        next(home.path.rglob(name.hex())).unlink()
    for node in home.pair.nodes:
        give_schedule(home, node, RARELY)
    found = shown(alpha, lambda found: found["damaged"] and found["proven_age_s"] is not None)
    assert old in found["damaged"]["why"] and alpha.volume()["health"]["cause"] == "backup"
    assert image_of(home, "latest") == content
    assert [each for node in home.pair.nodes for each in node.events("BACKUP_HEALED")]
    salvage = ("restore", *home.store, old, str(home.path.with_name("rest")), "--salvage")
    done = alpha.ctl("--json", "backup", *salvage)
    assert (done.returncode, json.loads(done.stdout)["lost"]) == (
        10,
        [{"offset": 0, "length": MIB}],
    )

    # Another store at that path, as on the disk below an empty mount point.
    for node in home.pair.nodes:
        node.stop()
    home.path.rename(away := home.path.with_name("away"))
    home.run("init", *home.store)
    home.pair.start()
    after = shown(alpha, lambda found: found["failure"])
    assert after["failure"]["code"] == "STORE_DIFFERS" and after["damaged"]
    assert after["proven_age_s"] > found["proven_age_s"]
    shutil.rmtree(home.path)
    away.rename(home.path)
    home.run("prune", *home.store, "--delete", old)
    shown(alpha, lambda found: is_done(found) and not found["damaged"])


def test_a_standby_goes_on_after_a_backup_that_was_dated_ahead(home, far):
    store, ahead_s = store_of(home), int(time.time()) + 365 * 86400
    write(home.alpha, (0, MIB))
    first = store.manifest(home.back_up()["id"])
    second = store.manifest(home.back_up()["id"])
    ahead = dataclasses.replace(second, id=new_id(ahead_s), made_at_s=ahead_s)
    store.write(f"backups/{ahead.id}", ahead.encode())
    store.delete_backups([second.id])
    assert follow(home, far)["id"] == ahead.id
    home.run("prune", *home.store, "--delete", ahead.id)
    assert ids(store) == [first.id] and home.code("update", "r0", node=far) == "STANDBY_AHEAD"
    content, made = write(home.alpha, (0, 4096)), home.back_up()
    assert home.run("activate", "r0", node=far)["id"] == made["id"] < ahead.id
    assert read(far, "r0") == content


def test_an_update_overwrites_the_damage_of_a_standby(home, far):
    content = write(home.alpha, (0, 3 * MIB))
    home.back_up()
    follow(home, far)
    verify(far)
    far.wait_volume(lambda volume: volume["digests"]["covered_share"] == 1, "is covered")
    for folder in (far.folder, far.folder.with_name("beta")):
        with open(folder / far.backing().relative_to(far.folder), "r+b") as backing:
            backing.seek(MIB + 8192)
            backing.write(folder.name.encode())
    far.ctl("verify", "r0")
    # The daemon's first update may come first.
    assert home.run("update", "r0", node=far)["written_bytes"] <= MIB
    assert far.volume()["verify"]["damage"]["alpha"]["found_bytes"]
    assert read(far, "r0") == content
    assert home.run("update", "r0", node=far)["written_bytes"] == 0
    assert not home.run("activate", "r0", node=far)["warnings"]
    assert read(far, "r0") == content


def test_a_standby_that_is_a_mixture_is_not_activated(home, far):
    content = write(home.alpha, (0, 4 * MIB))
    home.back_up()
    seen = json.dumps(follow(home, far)["standby"])
    begun = steps.run(far, RestoreBegin(standby=seen))
    with steps.connected(far, begun["export"]) as writer:
        steps.run(far, RestoreWrite(ticket=begun["ticket"]))
        writer.pwrite(b"x" * 4 * MIB, 0)
        peer_backing = far.folder.with_name("beta") / far.backing().relative_to(far.folder)
        wait_for(lambda: peer_backing.read_bytes()[: 4 * MIB] == b"x" * 4 * MIB)
        for delta in far.folder.parent.rglob("*.delta"):
            if (at := delta.read_bytes().find(content[MIB : MIB + 64])) >= 0:
                with open(delta, "r+b") as file:
                    file.seek(at)
                    file.write(b"rot")
    far.wait_volume(lambda volume: volume["snapshots"]["rollback"]["problem"], "is stuck")
    assert home.code("activate", "r0", "--as-is", node=far) == "ROLLBACK_UNFINISHED"
    home.run("activate", "r0", node=far)
    assert read(far, "r0") == content


def test_a_node_of_0_3_shares_the_store_and_loses_no_line():
    with Pair.make(VOLUMES[:1]) as pair:
        new, old = pair.nodes
        today, old.root = old.root, released_tree(RELEASE_0_3)
        pair.start_in_sync(primary=new)
        site = Site(pair, pair.folder)
        write(new, (0, MIB))
        first = site.back_up(node=old)
        assert new.volume()["line"]["id"] == first["volume_id"]
        assert site.run("create", "r0", *site.store, "--here")["base"] == first["id"]

        old.stop()
        new.ctl_ok("demote", "r0")
        new.promote("r0", "--lose-data", "r0")
        line = new.volume()["line"]
        old.start()
        pair.wait_in_sync()
        content, made = write(new, (0, 4096)), site.back_up()
        assert (made["node"], made["line"]) == (new.name, line["id"]) and made["warnings"]
        site.run("check", *site.store, "--read-data", node=old)
        site.run("restore", *site.store, made["id"], str(pair.folder / "image"), node=old)
        assert (pair.folder / "image").read_bytes() == content

        new.ctl_ok("switch", "r0")
        assert new.volume()["line"] == line
        old.stop()
        old.root = today
        old.start()
        old.wait_volume(lambda volume: volume.get("line") == line, "has learned its line")
        site.run("upgrade", *site.store)
        old.root = released_tree(RELEASE_0_3)
        assert site.code("list", *site.store, node=old) == "STORE_FORMAT"
