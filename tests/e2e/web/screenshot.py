"""`python -m tests.e2e.web.screenshot FILE`: the README's picture of the page, from real nodes.

A client works on the primary while its peer is down for a while. The picture shows the resync.
"""

import contextlib
import subprocess
import sys
import time

from tests.e2e.web.browser import chromium, opened, sees
from tests.support.daemon import VolumeSpec
from tests.support.etcd import Voters
from tests.support.pair import Pair
from tests.support.web import with_page

VOLUME = VolumeSpec("r0", 1 << 30, ('resync_rate_limit = "20MB/s"',))
LOAD = (
    *("fio", "--name=load", "--ioengine=nbd", "--rw=randrw", "--rwmixread=35", "--bs=64k"),
    *("--iodepth=4", "--fsync=64", "--rate=9m,24m", "--rate_process=poisson"),
    *("--time_based", "--runtime=300", "--thread"),
)


@contextlib.contextmanager
def load_on(node):
    with subprocess.Popen([*LOAD, f"--uri={node.uri()}"], stdout=subprocess.DEVNULL) as fio:
        try:
            yield
        finally:
            fio.kill()


def main(path):
    with Voters.make() as voters, Pair.make((VOLUME,)) as pair, chromium() as browser:
        pair.alpha.ctl_ok("tls", "init", str(pair.folder / "tls"), "alpha", "beta")
        for node in pair.nodes:
            node.tls_folder = pair.folder / "tls"
        voters.serve(pair, lease_s=2)
        url = with_page(pair.alpha)
        pair.start()
        pair.alpha.wait_primary()
        with load_on(pair.alpha):
            time.sleep(28)
            pair.beta.stop()
            time.sleep(12)
            pair.beta.start()
            time.sleep(8)
            with opened(browser, url) as page:
                sees(page, "progress")
                sees(page, ".plot .line")
                page.screenshot(path=path, full_page=True)


if __name__ == "__main__":
    main(sys.argv[1])
