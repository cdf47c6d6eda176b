"""What a new user reads on three real machines, from the first join to the first outage."""

import pytest

from repl.api.cluster_commands import ClusterList
from tests.e2e.site import blank_site
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow


def said(site, name, script):
    """Run a script, and return what it has printed."""
    before = len(site.output.read_text())
    site.run(name, script)
    return site.output.read_text()[before:].split("\n---\n", 1)[1]


def test_new_user_reads_no_false_alarm_and_one_message_for_a_dead_machine():
    with blank_site() as site:
        machines = "alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3"
        site.run("alpha", f"replctl cluster init ~/cluster {machines}")
        site.run("alpha", "replctl cluster join ~/cluster/alpha.tgz")
        rows = [line.split()[:2] for line in said(site, "alpha", "replctl list").splitlines()]
        assert rows[-3:] == [["alpha", "up"], ["10.0.0.2", "unknown"], ["10.0.0.3", "unknown"]]

        site.run("alpha", "ssh 10.0.0.2 replctl cluster join - < ~/cluster/beta.tgz")
        site.run("alpha", "ssh 10.0.0.3 replctl cluster join - < ~/cluster/witness.tgz")
        create = "replctl create r0 1GiB --mount /srv/data --mkfs ext4; replctl events r0"
        assert "will not follow" not in said(site, "alpha", create)
        site.run("alpha", "replctl create db 16MiB")

        site.run("alpha", "replctl backup init /srv/practice --key-file ~/practice.key")
        backup = "replctl backup create r0 /srv/practice --key-file ~/practice.key"
        assert "BACKUP_KEY_FILE" not in said(site, "alpha", backup)

        site.power_off("alpha")

        def is_folded():
            cluster = site.client("beta").run(ClusterList())
            causes = [each["cause"] for each in cluster["findings"]]
            assert causes == ["volume", "volume", "node-down", "voter-down"], cluster
            assert len(cluster["messages"]) == 1, cluster
            return True

        wait_for(is_folded, deadline_s=60)
        assert said(site, "beta", "replctl list").count("Next") == 1
