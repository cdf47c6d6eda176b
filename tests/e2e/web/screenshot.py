"""`python -m tests.e2e.web.screenshot docs/web.png`: the manual's pictures, from real nodes.

That file shows the overview while one of three machines is off. `web-volume.png` beside it shows
a volume during the resync after that machine has returned. A client works on it all the time.
"""

import contextlib
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from tests.e2e.web.browser import chromium, opened, sees
from tests.support import nodes as nodes_module
from tests.support.etcd import Voters
from tests.support.listing import ctl, wait_all_up
from tests.support.nodes import NAMES, Nodes
from tests.support.web import with_page

#: The name, the size, the nodes, and how much is written.
VOLUMES = (
    ("db", "512MiB", "alpha,gamma", "64m"),
    ("mail", "256MiB", "beta,gamma", "90m"),
    ("home", "256MiB", "alpha,beta", "41m"),
    ("wiki", "128MiB", "beta,alpha", "12m"),
)
FIO = ("fio", "--name=load", "--ioengine=nbd", "--thread", "--bs=64k", "--iodepth=4")
LOAD = (
    *("--rw=randrw", "--rwmixread=35", "--fsync=64", "--rate=4m,9m", "--rate_process=poisson"),
    *("--size=192m", "--time_based", "--runtime=300"),
)
VIEWPORT = {"width": 1280, "height": 600}


class VotersOnNodes(Voters):
    """Voters with the nodes' names, as `replctl cluster join` sets them up."""

    def _identity(self, number):
        def rename(match):
            return match[1] + NAMES[int(match[2])]

        return [re.sub(r"([=,])v(\d)", rename, each) for each in super()._identity(number)]


@contextlib.contextmanager
def load_on(uri):
    with subprocess.Popen([*FIO, *LOAD, f"--uri={uri}"], stdout=subprocess.DEVNULL) as fio:
        try:
            yield
        finally:
            fio.kill()


def create_volumes(nodes):
    alpha = nodes["alpha"]
    for name, size, placed, written in VOLUMES:
        ctl(alpha, "create", name, size, "--nodes", placed)
        primary = placed.partition(",")[0]
        ctl(alpha, "switch", name, "--to", primary)
        fill = ("--rw=write", f"--size={written}", f"--uri={nodes[primary].uri(name)}")
        subprocess.run([*FIO, *fill], stdout=subprocess.DEVNULL, check=True)
    ctl(alpha, "backup", "init", "offsite", "--no-key")
    ctl(alpha, "set", "db", "resync_rate_limit=8MB/s", "snapshot_size=1GiB")
    for snapshot in ("before-upgrade", "after-upgrade"):
        ctl(alpha, "snapshot", "create", "db", snapshot)
        ctl(alpha, "backup", "create", "db", "offsite")


def take_pictures(nodes, browser, path):
    url = with_page(nodes["alpha"])
    nodes.start()
    wait_all_up(nodes.all)
    create_volumes(nodes)
    with load_on(nodes["alpha"].uri("db")), opened(browser, url, viewport=VIEWPORT) as page:
        time.sleep(20)
        nodes["gamma"].kill()
        nodes.voters.kill(NAMES.index("gamma"))
        sees(page, "#nodes tbody.critical")
        time.sleep(8)
        page.screenshot(path=path, full_page=True)

        nodes.voters.start()
        nodes["gamma"].start()
        page.click("#volumes a:text('db')")
        sees(page, "progress")
        sees(page, "#backups tbody")
        time.sleep(8)
        page.screenshot(path=path.with_stem(f"{path.stem}-volume"), full_page=True)


def main(path):
    with (
        tempfile.TemporaryDirectory(prefix="repl-store-") as folder,
        mock.patch.object(nodes_module, "Voters", VotersOnNodes),
        Nodes.make(
            3, tls=True, lease_s=2, cluster=("[stores.offsite]", f'url = "{folder}"')
        ) as nodes,
        chromium() as browser,
    ):
        take_pictures(nodes, browser, path)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
