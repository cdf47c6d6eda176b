"""The PostgreSQL recipe loses its power and disks, and only the printed advice is followed."""

import json
import shlex

import pytest

from tests.e2e.lost_volume import STEPS_MAX, first_step, next_line
from tests.e2e.readme_blocks import NODES
from tests.e2e.recipes import clients
from tests.e2e.recipes.cluster import EtcdCluster
from tests.support.daemon import wait_for

ROWS = 5000
PSQL = f"PGPASSWORD={clients.PASSWORD} psql service=db --tuples-only --no-align"
FILL = f"CREATE TABLE t AS SELECT n, md5(n::text) AS digest FROM generate_series(1, {ROWS}) AS n"
COUNT = "SELECT count(*) FROM t WHERE digest = md5(n::text)"
#: An empty disk takes the place of the lost one.
REPLACE_DISK = "rm -r {disk}; mkdir {disk}"


def replctl(site, node, *arguments):
    return site.machines[node].call(site.folder / "venv/replctl", *arguments).stdout


def listed(site):
    return json.loads(replctl(site, "alpha", "--json", "list"))


def backup_ids(site):
    backups = json.loads(replctl(site, "alpha", "--json", "backup", "list", "far"))["backups"]
    return {each["id"] for each in backups}


def settled_advice(site, followed):
    """Return the next step that `list` prints, once both nodes have reported; "" if db serves."""

    def seen():
        (volume,) = listed(site)["volumes"]
        if volume["primary"] and not volume["is_creating"]:
            return [""]
        text = replctl(site, "alpha", "list")
        advice = next_line(text, "db")
        # The operator knows that both machines run, and waits for what is said to be passing.
        assert "bring back" not in advice and "wait until" not in advice, text
        assert first_step(advice) not in followed, text
        return [advice]

    return wait_for(seen, what="list gives a new step", deadline_s=90)[0]


def lose_power_and_disks(cluster, *losers):
    site = cluster.site
    disks = {each["name"]: each["disks"][0]["path"] for each in listed(site)["nodes"]}
    cluster.wait_ready()
    for name in NODES:
        site.machines[name].freeze()
    for name in NODES:
        cluster.power_off(site.machines[name])
    for name in NODES:
        site.machines[name].boot()
        if name in losers:
            site.run(name, REPLACE_DISK.format(disk=disks[name]))
        site.start_init(name)
    wait_for(lambda: site.status("alpha") and site.status("beta"), what="the daemons run")


def follow_the_advice(site):
    """Run the first command of each advice until db is served. Return the steps."""
    followed = []
    while advice := settled_advice(site, followed):
        followed.append(first_step(advice))
        assert len(followed) <= STEPS_MAX, followed
        node, commands = followed[-1]
        for each in commands:
            site.run(node or "alpha", shlex.join(["replctl", *each]))
    return followed


def assert_all_rows_are_there(cluster):
    cluster.serving("db")
    cluster.site.run("witness", f'test "$({PSQL} -c "{COUNT}")" = {ROWS}')


@pytest.fixture
def cluster():
    with EtcdCluster.make() as made:
        made.follow("postgresql")
        made.site.run("witness", f'{PSQL} -c "{FILL}"')
        yield made


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_postgresql_gets_its_rows_back_by_the_printed_advice_after_both_disks_are_lost(cluster):
    site = cluster.site
    for name in NODES:
        table = f'[stores.far]\nurl = "{site.folder / "store"}"\n'
        site.machines[name].write_file("/etc/repl/conf.d/stores.toml", table)
        site.run(name, "replctl config reload")
    site.run("alpha", "replctl backup init far --no-key")
    schedule = "backup.store=far backup.every=366d 'backup.keep={ last = 1 }'"
    site.run("alpha", f"replctl set db {schedule}")
    good = wait_for(lambda: backup_ids(site), what="the scheduled backup", deadline_s=120)
    lose_power_and_disks(cluster, *NODES)
    follow_the_advice(site)
    assert_all_rows_are_there(cluster)
    cluster.wait_ready()
    wait_for(lambda: backup_ids(site) > good, what="the next backup", deadline_s=120)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_one_printed_step_serves_the_rows_if_the_primarys_disk_does_not_return(cluster):
    lose_power_and_disks(cluster, "alpha")
    assert follow_the_advice(cluster.site) == [("beta", [["promote", "db", "--lose-data", "db"]])]
    assert_all_rows_are_there(cluster)
