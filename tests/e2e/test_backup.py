"""The commands of docs/operations/backup.md give an image that restores the volume."""

import pytest

from tests.e2e.readme_blocks import steps_in
from tests.e2e.site import readme_site

#: Appends 1, 2, 3 and so on, each number synced before the next.
START_WRITER = """
echo "written on alpha" > /srv/data/file; sync /srv/data/file
(n=0; until [ -e /run/stop ]; do n=$((n + 1)); echo $n >> /srv/data/log; sync /srv/data/log; done
 touch /run/stopped) &
until [ -s /srv/data/log ]; do sleep 0.1; done
"""
STOP_WRITER = "touch /run/stop; until [ -e /run/stopped ]; do sleep 0.1; done"
CHECK = """
grep "written on alpha" /srv/data/file
seq "$(tail -n 1 /srv/data/log)" | cmp - /srv/data/log
"""
#: The file is longer than one piece of the incremental backup.
ADD_LARGE_FILE = "head -c 40M /dev/urandom > /srv/large; cp /srv/large /srv/data/"


@pytest.mark.slow
def test_full_and_incremental_backup_of_a_busy_volume_restore_it():
    full, incremental, restore = steps_in("docs/operations/backup.md")
    with readme_site() as site:
        site.run("alpha", START_WRITER)
        site.run(full.node, full.text)
        site.run("alpha", ADD_LARGE_FILE)
        site.run(incremental.node, incremental.text)
        site.run("alpha", STOP_WRITER)
        backups = site.machines[full.node].folder / "srv/backup"
        site.run(restore.node, f"cp -r --sparse=always {backups} /srv/")

        site.run("alpha", "rm /srv/data/{file,log,large}; sync /srv/data")
        site.run(restore.node, restore.text)
        site.run("alpha", CHECK + "cmp /srv/large /srv/data/large")

        of_full = restore.text.replace("-f qcow2", "-f raw").replace("tuesday.qcow2", "monday.img")
        site.run(restore.node, of_full)
        site.run("alpha", CHECK + "test ! -e /srv/data/large")
