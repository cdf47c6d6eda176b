"""The manual's pages on backups, typed in on the README's cluster while a client writes."""

import pytest

from tests.e2e.readme_blocks import NODES, steps_in
from tests.e2e.site import readme_site
from tests.support.daemon import wait_for

PAGE = "docs/operations/backup.md"
RESTORING = "docs/operations/restoring.md"
#: Appends 1, 2, 3 and so on, each number synced before the next.
START_WRITER = """
echo "the only copy" > /srv/data/report
head -c 5M /dev/urandom > /srv/data/large; sync /srv/data/{report,large}
(cd /srv/data; sha256sum report large) | tee /srv/sums | ssh 10.0.0.2 'cat > /srv/sums'
(n=0; until [ -e /run/stop ]; do n=$((n + 1)); echo $n >> /srv/data/log; sync /srv/data/log; done
 touch /run/stopped) &
until [ -s /srv/data/log ]; do sleep 0.1; done
"""
#: The last line may not be synced yet, and the one before it is.
NOTE_PROGRESS = "echo $(($(wc -l < /srv/data/log) - 1)) | ssh 10.0.0.2 'cat > /srv/acknowledged'"
STOP_WRITER = "touch /run/stop; until [ -e /run/stopped ]; do sleep 0.1; done"
LOSE_FILES = "cd /srv/data; rm report log; shred --iterations=1 large; touch later; sync -f ."


def assert_files_are_in(site, folder):
    site.run(
        "beta",
        f"""cd {folder}; sha256sum --check /srv/sums; test ! -e later
        seq "$(tail -n 1 log)" | cmp - log
        test "$(tail -n 1 log)" -ge "$(cat /srv/acknowledged)"
        """,
    )


def share_nas(site):
    """Give both nodes the same /srv/backup."""
    (site.folder / "nas").mkdir()
    for name in NODES:
        site.run(name, f"mkdir /srv/backup; mount --bind {site.folder}/nas /srv/backup")


def backup_status(site, name):
    (volume,) = site.status(name)["volumes"]
    return volume["backup"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_files_of_a_busy_volume_come_back_from_the_mount_the_image_and_the_restore():
    with readme_site() as site:
        share_nas(site)
        site.run("alpha", START_WRITER)
        site.follow(PAGE, "Make a store", "Make a backup", "Back up on a schedule")
        for name in NODES:
            wait_for(lambda name=name: backup_status(site, name), what=f"{name} shows the backup")
        site.run("alpha", NOTE_PROGRESS)
        site.run("alpha", "replctl backup create r0 nas")
        site.run("alpha", STOP_WRITER)
        # A new period must not back up the loss.
        site.run("alpha", "replctl set r0 backup=")
        site.run("alpha", LOSE_FILES)

        mount, unmount = steps_in(RESTORING, "Get one file back")
        site.run(mount.node, mount.text)
        assert_files_are_in(site, "/srv/old")
        site.run(unmount.node, unmount.text)

        site.follow(RESTORING, "Restore")
        site.run("beta", "mountpoint /srv/data")
        assert_files_are_in(site, "/srv/data")
        site.run("beta", "mount -o loop /srv/r0.img /srv/old")
        assert_files_are_in(site, "/srv/old")
        site.run("beta", "umount /srv/old")

        site.follow(PAGE, "Check and prune")
        site.run("alpha", "replctl backup check nas --read-data")
        site.wait_ready()
