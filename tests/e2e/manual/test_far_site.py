"""The manual's page on a far site: PostgreSQL outlives both of its nodes.

The witness also plays gamma, the S3 server and the database's clients.
"""

import json
import shutil

import pytest

from tests.e2e.readme_blocks import NODES, steps_in
from tests.e2e.recipes.cluster import EtcdCluster
from tests.e2e.recipes.loads import Commits
from tests.support import minio
from tests.support.daemon import wait_for
from tests.support.patience import PATIENCE

PAGE = "docs/operations/far-site.md"
GAMMA = "witness"
#: The standby looks for a backup every 30 s.
FOLLOW_DEADLINE_S = 180.0 * PATIENCE
AS_POSTGRES = ("/usr/sbin/runuser", "-u", "postgres", "--")
PROGRAMS = "/usr/lib/postgresql/15/bin"
#: Each transaction of pgbench adds one amount to all four tables.
BALANCES = """
SELECT sum(abalance) FROM pgbench_accounts
UNION ALL SELECT sum(tbalance) FROM pgbench_tellers
UNION ALL SELECT sum(bbalance) FROM pgbench_branches
UNION ALL SELECT sum(delta) FROM pgbench_history
"""


def output_of(machine, *command):
    done = machine.call(*command, cwd="/", timeout=180)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def query(machine, statement):
    return output_of(machine, *AS_POSTGRES, "psql", "app", "-Atc", statement).split()


def start_store(site):
    """Start the S3 server that the page's credentials name."""
    (file,) = (step for step in steps_in(PAGE) if step.path.endswith("/s3.env"))
    minio.start_on(site.machines[GAMMA], dict(line.split("=") for line in file.text.split()))


def start_transfers(server):
    """Run pgbench on the server's machine, for as long as that lives."""
    pgbench = (*AS_POSTGRES, f"{PROGRAMS}/pgbench")
    output_of(server, *pgbench, "--initialize", "app")
    return server.popen([*pgbench, "--client=2", "--rate=50", "--time=3600", "app"], cwd="/")


def back_up(site):
    """Make a backup, and return its id."""
    command = (site.folder / "venv/replctl", "--json", "backup", "create", "db", "offsite")
    return json.loads(output_of(site.machines["alpha"], *command))["id"]


def far_volume(site):
    (volume,) = (each for each in site.status(GAMMA)["volumes"] if each["name"] == "db")
    return volume


def destroy_nodes(site):
    for name in NODES:
        site.machines[name].power_off()
    for name in NODES:
        for part in ("etc", "srv", "var/lib"):
            shutil.rmtree(site.machines[name].folder / part)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_far_site_serves_every_commit_from_before_the_last_backup():
    with EtcdCluster.make() as cluster:
        site, gamma = cluster.site, cluster.site.machines[GAMMA]
        start_store(site)
        cluster.follow("postgresql")
        cluster.wait_ready()
        # The package would have installed the unit. Only a node gets it from `cluster join`.
        site.run("alpha", "tar -c /etc/systemd/system/repld.service* | ssh 10.0.0.3 tar -C / -x")
        transfers = start_transfers(cluster.serving("db"))
        commits = Commits(cluster).started()
        commits.wait_progress()

        site.follow(PAGE, "Back up to S3", "Make the standby", "Rehearse")
        site.run(GAMMA, "test -s /srv/trial/main/PG_VERSION; replctl umount /srv/trial")
        site.run(GAMMA, "systemctl restart repld")

        commits.wait_progress()
        later_id = back_up(site)
        wait_for(
            lambda: far_volume(site)["standby"]["backup"] >= later_id,
            FOLLOW_DEADLINE_S,
            "the standby applies a later backup by itself",
        )
        assert far_volume(site)["services"]["state"] == "stopped"

        commits.wait_progress()
        (transferred,) = query(cluster.serving("db"), "SELECT count(*) FROM pgbench_history")
        committed = commits.acknowledged
        back_up(site)
        commits.wait_progress()
        assert transfers.poll() is None
        destroy_nodes(site)

        site.follow(PAGE, "After a disaster")
        assert far_volume(site)["standby"] is None
        found = query(gamma, f"SELECT count(*) FROM commits WHERE number < {committed}")
        assert found == [str(committed)]
        (kept,) = query(gamma, "SELECT count(*) FROM pgbench_history")
        assert int(kept) >= int(transferred) > 0
        balances = query(gamma, BALANCES)
        assert balances == balances[:1] * 4
        amcheck = (f"{PROGRAMS}/pg_amcheck", "--install-missing", "--heapallindexed", "app")
        output_of(gamma, *AS_POSTGRES, *amcheck)
        query(gamma, "INSERT INTO commits VALUES (-1)")
