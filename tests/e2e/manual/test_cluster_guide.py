"""Run the guides for three machines, unchanged, with real etcd and real daemons in namespaces."""

import pytest

from repl.api.cluster_commands import ClusterList
from tests.e2e.readme_blocks import NODES, steps_in
from tests.e2e.site import blank_site, readme_site
from tests.support.daemon import ROOT, wait_for

CLUSTER = "docs/operations/cluster.md"
DAILY = "docs/operations/daily.md"
DELETING = "docs/operations/deleting.md"
DISKS = "docs/operations/disks.md"
MOVING = "docs/operations/moving.md"
RENAMING = "docs/operations/renaming.md"
TROUBLESHOOTING = "docs/operations/troubleshooting.md"
WITHOUT_ETCD = "docs/operations/without-etcd.md"
#: Pages with the sections to follow, or alone for all of them. Each list runs on the README's
#: cluster. Every entry but the last leaves `r0` mounted on alpha and ready to fail over.
HOW_TOS = {
    "daily": [
        (DAILY, "Read the status", "Switch the primary"),
        ("docs/operations/resync.md",),
        ("docs/operations/security.md", "Let a group read the status", "TLS for NBD clients"),
        ("docs/operations/mounting.md",),
        ("docs/operations/services.md",),
    ],
    "repair": [
        ("docs/operations/verify.md", "Check the replicas", "Heal damage"),
        ("docs/operations/verify.md", "Overwrite a whole replica"),
        (TROUBLESHOOTING, "The status says split-brain"),
        (TROUBLESHOOTING, "The wrong replica was overwritten"),
    ],
}


@pytest.fixture
def site():
    with blank_site() as site:
        yield site


def test_readme_leads_to_a_mounted_volume_that_fails_over(site):
    site.follow("README.md")
    site.run("alpha", "mountpoint /srv/data; echo kept >/srv/data/file; sync /srv/data/file")
    site.power_off("alpha")
    site.run("beta", "replctl wait r0 --for services --timeout 60; mountpoint /srv/data")
    site.run("beta", "grep kept /srv/data/file; echo more >>/srv/data/file; sync /srv/data/file")


@pytest.mark.slow
def test_manual_leads_through_the_life_of_a_cluster(site):
    site.follow("docs/getting-started.md")
    site.follow(CLUSTER, "Replace a lost machine", "The voters")
    site.follow("docs/operations/install.md")
    site.run("alpha", "grep 'written on beta' /srv/data/file; touch /srv/data/last; sync /srv/data")


@pytest.mark.slow
@pytest.mark.parametrize("group", HOW_TOS)
def test_how_tos_continue_from_the_readmes_cluster(group):
    with readme_site() as site:
        for page, *headings in HOW_TOS[group]:
            site.wait_as_in_readme()
            site.follow(page, *headings)
        site.run("alpha", "mountpoint /srv/data; touch /srv/data/last; sync /srv/data")
        site.wait_ready()


@pytest.mark.slow
def test_synced_file_is_read_with_no_daemon_and_the_replica_stays_usable():
    copy, in_place = steps_in(TROUBLESHOOTING, "Read your data with no daemon")
    with readme_site() as site:
        # The unmount takes the first file out of the journal.
        site.run("alpha", "echo old >/srv/data/old; replctl services stop r0")
        site.run("alpha", "replctl services start r0; echo new >/srv/data/new; sync /srv/data/new")
        # Without the witness, beta does not take over and replay the journal.
        site.power_off("witness")
        site.machines["alpha"].power_off()
        site.run("beta", "cksum /srv/repl/r0.*.img >before")

        site.run(copy.node, copy.text)
        site.run("beta", "grep new /srv/rescue/new; umount /srv/rescue")
        site.run(in_place.node, in_place.text.replace("ls /mnt", "grep old /mnt/old"))
        site.run("beta", "replctl report; tar -xOf *.t*gz --wildcards '*metadata.txt' >metadata")
        site.run("beta", "grep -i generation metadata; cksum /srv/repl/r0.*.img | cmp - before")

        site.run("beta", "systemctl start repld")
        for name in ("witness", "alpha"):
            site.boot(name)
        site.wait_ready()


def listed(site, kind):
    return {each["name"]: each for each in site.client("alpha").run(ClusterList())[kind]}


def assert_plan_is_shown(site, page):
    shown = (ROOT / page).read_text().partition("--dry-run\n")[2].partition("$ ")[0]
    assert shown and shown in site.output.read_text()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_manual_leads_through_the_life_of_a_volume():
    page = "docs/operations/volumes.md"
    with readme_site() as site:
        site.follow(page, "Create a volume", "Change its settings", "Restart it")
        site.follow(DAILY, "See the whole cluster")
        assert listed(site, "volumes")["db"]["settings"]["cache"] == "writeback"
        site.follow(MOVING, "Move a replica")
        assert listed(site, "volumes")["db"]["nodes"] == ["alpha", "witness"]
        site.follow(DAILY, "Reboot a machine")
        assert listed(site, "nodes")["alpha"]["primaries"] == 0
        site.run("witness", "replctl wait db --for services --timeout 60; grep first /srv/db/file")

        site.power_off("witness")
        wait_for(lambda: not listed(site, "nodes")["witness"]["up"], what="the witness is down")
        site.follow(MOVING, "When a node dies")
        volume = listed(site, "volumes")["db"]
        assert (volume["nodes"], volume["in_sync"]) == (["alpha", "beta"], True)
        site.run("alpha", "replctl wait db --for services --timeout 60; grep first /srv/db/file")

        site.follow(RENAMING, "Rename a volume")
        site.follow(DELETING, "Delete a volume")
        assert list(listed(site, "volumes")) == ["r0"]
        for name in NODES:
            site.run(name, "! mountpoint /srv/db")
        site.follow(DELETING, "Undo a deletion")
        site.run("alpha", "replctl delete db --purge --confirm db")
        # If the undelete has chosen beta's copy, alpha's is still in the wastebasket.
        backings = "$(find /srv/repl -maxdepth 1 -name 'db.*' | wc -l)"
        kept = "$(replctl list --deleted | grep -c '^db .* alpha ')"
        site.run("alpha", f"test {backings} = {kept}")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_replaced_machine_gets_no_twin_of_a_volume_that_was_imported_and_has_moved():
    with blank_site() as site:
        site.run(
            "alpha",
            """replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3 --volume r0=8MiB
            replctl cluster add witness --dir c
            replctl cluster join c/alpha.tgz
            ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
            ssh 10.0.0.3 replctl cluster join - <c/witness.tgz
            replctl wait r0 --for in-sync --timeout 60
            replctl import r0
            replctl create other 8MiB --nodes alpha,beta
            replctl move r0 --from beta --to witness""",
        )
        site.reinstall("beta")
        site.run("alpha", "replctl cluster replace beta --dir c")
        site.run("alpha", "ssh 10.0.0.2 replctl cluster join - <c/beta.tgz")
        site.run("beta", "test ! -e /etc/repl/conf.d/r0.toml")
        assert listed(site, "volumes")["r0"]["nodes"] == ["alpha", "witness"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_manual_changes_the_files_and_imports_a_volume_from_them():
    with readme_site() as site:
        site.follow(CLUSTER, "Change a node's configuration")
        assert_plan_is_shown(site, CLUSTER)
        site.follow(WITHOUT_ETCD, "Add a volume", "Change a key", "Remove a volume")
        assert_plan_is_shown(site, WITHOUT_ETCD)
        site.run("alpha", "rm /srv/repl/r1.img /var/lib/repl/volumes/r1.meta")
        site.follow(WITHOUT_ETCD, "Add a volume", "Import a volume into the catalogue")
        assert listed(site, "volumes")["r1"]["id"]
        for name in NODES:
            site.run(name, "test ! -e /etc/repl/conf.d/r1.toml")
        site.wait_as_in_readme()


@pytest.mark.slow
def test_manual_renames_a_volume_of_the_files():
    with readme_site() as site:
        site.follow(WITHOUT_ETCD, "Add a volume")
        site.wait_ready()
        site.follow(RENAMING, "Rename a volume in configuration files")
        site.wait_as_in_readme()


@pytest.mark.slow
def test_manual_grows_the_volume():
    with readme_site() as site:
        # The page's way for a machine without CAP_SYS_RESOURCE, as this one may be.
        site.run("alpha", "replctl services stop r0")
        site.follow(DISKS, "Grow a volume")
        site.run("alpha", "replctl services start r0")
        site.run("alpha", "test $(df --block-size=1M --output=size /srv/data | tail -1) -gt 2048")


@pytest.mark.slow
def test_second_node_is_listed_when_its_join_returns(site):
    site.run("alpha", "replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3")
    site.run("alpha", "replctl cluster join c/alpha.tgz")
    site.run("alpha", "ssh 10.0.0.2 replctl cluster join - <c/beta.tgz")
    nodes = listed(site, "nodes")
    assert [name for name in nodes if nodes[name]["up"] and nodes[name]["room_bytes"]] == [*NODES]


@pytest.mark.slow
def test_join_refuses_another_machines_bundle_and_restarts_nothing_when_repeated(site):
    site.run("alpha", "replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3")
    site.run("alpha", "replctl cluster join c/beta.tgz", exit_status=5)
    assert "CLUSTER_WRONG_MACHINE" in site.output.read_text()
    site.run("alpha", "test ! -e /etc/repl; replctl cluster join --no-start c/alpha.tgz >commands")
    site.run("alpha", "replctl status", exit_status=3)
    site.run("alpha", "sh -e commands; replctl status; cat /run/systemd/system/*.service >pids")
    site.run("alpha", "replctl cluster join c/alpha.tgz")
    site.run("alpha", "cat /run/systemd/system/*.service | cmp - pids")


@pytest.mark.slow
def test_cluster_on_ipv6_fails_over_although_its_machines_send_from_other_addresses(site):
    for name, machine in site.machines.items():
        add = f"ip address add dev eth0 fd00::{machine.number}"
        # The kernel avoids a deprecated address as a source.
        site.run(name, f"{add}/64 nodad preferred_lft 0; {add}0/64 nodad")
    site.run(
        "alpha",
        """replctl cluster init c alpha=fd00::1 beta=fd00::2 w=fd00::3 --volume r0=4MiB
        replctl cluster join c/alpha.tgz
        ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
        ssh 10.0.0.3 replctl cluster join - <c/w.tgz
        replctl wait r0 --for primary --timeout 60""",
    )
    site.power_off("alpha")
    site.run("beta", "replctl wait r0 --for primary --timeout 60")
