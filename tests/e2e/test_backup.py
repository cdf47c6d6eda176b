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


@pytest.mark.slow
def test_image_from_either_node_restores_the_volume():
    *backups, restore = steps_in("docs/operations/backup.md")
    assert [step.node for step in backups] == ["beta", "alpha"]
    with readme_site() as site:
        site.run("alpha", START_WRITER)
        for step in backups:
            site.run(step.node, step.text)
        site.run("alpha", STOP_WRITER)
        for name in ("alpha", "beta"):
            if name == "beta":
                image = site.machines[name].folder / "srv/backup/r0.img"
                site.run("alpha", f"cp --sparse=always {image} /srv/backup/r0.img")
            site.run("alpha", "rm /srv/data/file /srv/data/log; sync /srv/data")
            site.run(restore.node, restore.text)
            site.run("alpha", CHECK)
