"""The manual's page on snapshots, typed in on the README's cluster with the PostgreSQL recipe."""

import contextlib
import re

import pytest

from repl.api.commands import SnapshotList
from tests.e2e.readme_blocks import NODES, ROOT
from tests.e2e.recipes.cluster import EtcdCluster
from tests.e2e.site import blank_site
from tests.support.daemon import MIB, wait_for

PAGE = "docs/operations/snapshots.md"


def query(site, statement):
    """Return what the database on alpha answers."""
    psql = ("/usr/sbin/runuser", "-u", "postgres", "--", "psql", "app", "-Atc", statement)
    done = site.machines["alpha"].call(*psql, cwd="/")
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def wait_listed(site, volume, field, wanted):
    """Wait until the snapshots that both nodes hold have exactly these values in a field."""

    def is_listed():
        for node in NODES:
            listed = site.client(node).run(SnapshotList(), volume)["snapshots"]
            assert {each[field] for each in listed if len(each["nodes"]) == 2} == wanted, listed
        return True

    wait_for(is_listed, what=f"both nodes hold {wanted} of {volume}")


def file_is_back(site):
    site.run("alpha", "grep -x 'the only copy' /srv/data/report")


def migration_is_undone(site):
    assert query(site, "SELECT count(DISTINCT email) FROM customers") == "1000"


def migration_is_back(site):
    assert query(site, "SELECT * FROM customers WHERE id = 7") == "7"


def area_has_moved(site):
    site.wait_as_in_readme()
    site.run("beta", "replctl snapshot mount r0 release-7 /srv/old")
    site.run("beta", "cmp /srv/old/report <(echo 'the only copy'); umount /srv/old")
    site.run("beta", "replctl events r0 --json > events; ! grep SNAPSHOTS_LOST events")


def lose_source_of_resync(site):
    """Cut alpha's power when beta has a part of a new file."""

    def has_begun():
        (volume,) = (each for each in site.status("beta")["volumes"] if each["name"] == "r0")
        has_saved = volume["snapshots"]["used_bytes"] > used_bytes + MIB
        return volume["disk_state"] == "inconsistent" and has_saved

    site.run("alpha", "head -c 32M /dev/urandom > /srv/data/large; sync /srv/data/large")
    site.run("alpha", "sha256sum /srv/data/large | ssh 10.0.0.2 'cat > /srv/sum'")
    used_bytes = site.client("beta").run(SnapshotList(), "r0")["summary"]["used_bytes"]
    site.run("beta", "replctl volume stop r0")
    site.run("alpha", "shred --iterations=1 /srv/data/large; replctl resync r0 limit 1M")
    site.run("beta", "replctl volume start r0")
    wait_for(has_begun, what="the resync overwrites the file")
    site.machines["alpha"].power_off()


def old_image_is_served(site):
    site.run("beta", "replctl wait r0 --for services --timeout 60; sha256sum --check /srv/sum")


#: What happens before the section with each heading.
CAUSES = {"If the source of a resync is lost": lose_source_of_resync}
#: What must hold after the section with each heading.
CHECKS = {
    "Get a deleted file back": file_is_back,
    "Undo a bad migration": migration_is_undone,
    "Undo a rollback": migration_is_back,
    "Take snapshots on a schedule": lambda site: wait_listed(
        site, "db", "kind", {"operator", "rollback", "hourly", "daily"}
    ),
    "Delete a snapshot": lambda site: wait_listed(site, "r0", "name", {"release-7"}),
    "Space": area_has_moved,
    "If the source of a resync is lost": old_image_is_served,
}


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_page_brings_back_a_file_and_undoes_a_migration_after_a_failover():
    headings = re.findall(r"^## (.+)$", (ROOT / PAGE).read_text(), re.MULTILINE)
    assert {*CAUSES, *CHECKS} <= set(headings)
    with blank_site(packages=True) as site, contextlib.ExitStack() as cleanups:
        cluster = EtcdCluster(site, cleanups)
        site.follow("README.md")
        site.wait_as_in_readme()
        cluster.follow("postgresql")
        cluster.wait_ready()
        for heading in headings:
            if heading in CAUSES:
                CAUSES[heading](site)
            site.follow(PAGE, heading)
            if heading in CHECKS:
                CHECKS[heading](site)
