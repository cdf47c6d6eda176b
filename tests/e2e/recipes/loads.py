"""The recipes' clients as a test sees them: their progress, their longest pause, their data."""

import contextlib
import itertools
import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

from tests.e2e.emulated import EmulatedMachine
from tests.e2e.guest_image import Additions
from tests.e2e.judging import assert_no_error_reached
from tests.e2e.recipes import clients
from tests.support.daemon import ROOT, listens, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.patience import PATIENCE

LUN = f"iscsi://hypervisor%{clients.PASSWORD}@10.0.0.11/iqn.2026-01.org.example:lun/1"
#: The guest loads no module on demand.
LINUX_MODULES = ("nfsv4", "cifs", "nls_utf8", "sha512_generic", "ghash-generic")
LINUX_MODULES += ("cmac", "ecb", "ctr", "ccm", "gcm")
LEDGER_BLOCKS = 4096
#: Longer than the grace period of NFS, and than a failover on a busy machine.
PROGRESS_DEADLINE_S = 120.0 * PATIENCE


class Load:
    """A client that keeps writing from the cluster's client machine."""

    #: How many acknowledgements show progress. More than can be on their way during a fault.
    step = 5

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name
        self._log = cluster.client.folder / f"var/log/{name}-client.log"
        self._process = None

    @property
    def acknowledged(self):
        raise NotImplementedError

    def assert_nothing_is_lost(self):
        raise NotImplementedError

    def wait_progress(self):
        goal = self.acknowledged + self.step

        def has_progressed():
            if self._process and self._process.poll() is not None:
                raise RuntimeError(f"the {self.name} client has ended: {self._log.read_text()}")
            return self.acknowledged >= goal

        wait_for(has_progressed, PROGRESS_DEADLINE_S, f"the {self.name} client makes progress")

    @contextlib.contextmanager
    def timed(self, event):
        """Print the longest time without an acknowledgement, from now until progress after it."""
        ended, times_s = threading.Event(), [time.monotonic()]

        def watch():
            seen = self.acknowledged
            while not ended.wait(0.01):
                if seen != (seen := self.acknowledged):
                    times_s.append(time.monotonic())

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            yield
            self.wait_progress()
        finally:
            ended.set()
            watcher.join()
        pause_s = max(after - before for before, after in itertools.pairwise(times_s))
        print(f"pause: {self.name}, {self.cluster.engine}, {event}: {pause_s:.1f} s")

    def _start(self, *command, stdout=None):
        """Start the client's program. It ends with its machine."""
        home = ("env", f"HOME={self.cluster.client.folder}")
        with self._log.open("ab") as log:
            self._process = self.cluster.client.popen(
                [*home, *command], stdin=subprocess.DEVNULL, stdout=stdout or log, stderr=log
            )


class Numbered(Load):
    """One of the programs in `clients`."""

    def __init__(self, cluster, name):
        super().__init__(cluster, name)
        self.numbers = cluster.client.folder / f"{name}.acknowledged"

    def started(self):
        with self.numbers.open("wb") as numbers:
            self._start(sys.executable, "-I", clients.__file__, self.name, stdout=numbers)
        return self

    @property
    def acknowledged(self):
        return self.numbers.read_bytes().count(b"\n")


class Files(Numbered):
    """A client that copies files to the NAS."""

    def assert_nothing_is_lost(self):
        count, server = self.acknowledged, self.cluster.serving("nas")
        folder = Path(f"/proc/{server.pid}/root/srv/nas", "nfs" if "nfs" in self.name else "smb")
        paths = [folder / f"{self.name}-{number}" for number in range(count)]
        damaged = [p.name for n, p in enumerate(paths) if p.read_bytes() != clients.content(n)]
        assert count and not damaged


def linux_clients(cluster):
    """Boot Debian's kernel on the cluster's network; return its NFS and SMB client, copying."""
    loads = Files(cluster, "linux-nfs"), Files(cluster, "linux-smb")
    inside = cluster.site.switch.inside
    tap = "tuntap add guest mode tap\nlink set guest up master br0\n"
    subprocess.run(inside("ip", "-batch", "-"), input=tap, text=True, check=True)
    options = ["-netdev", "tap,id=lan,ifname=guest,script=no,downscript=no"]
    options += ["-device", "virtio-net-pci,netdev=lan,romfile="]
    options += [word for load in loads for word in ("-serial", f"file:{load.numbers}")]
    guest = cluster.cleanups.enter_context(
        EmulatedMachine.boot(
            cluster.client.folder / "guest",
            options,
            Additions(["ip"], {"/clients.py": Path(clients.__file__)}, LINUX_MODULES),
            lambda command, **streams: subprocess.Popen(inside(*command), **streams),
        )
    )
    guest.ask("run", "ip", "address", "add", "10.0.0.20/24", "dev", "eth1")
    guest.ask("run", "ip", "link", "set", "eth1", "up")
    mounts = re.findall(r"^mount -t \w+ -o (\S+)", (ROOT / "docs/recipes/nas.md").read_text(), re.M)
    python = os.path.realpath(sys.executable)
    for load, mount, terminal in zip(loads, mounts, ("/dev/ttyS2", "/dev/ttyS3"), strict=True):
        guest.ask("run", python, "/clients.py", load.name, mount, terminal)
    return loads


class Commits(Numbered):
    def __init__(self, cluster):
        super().__init__(cluster, "postgresql")

    def assert_nothing_is_lost(self):
        count = self.acknowledged
        query = f"SELECT count(*) FROM commits WHERE number < {count}"
        psql = f"PGPASSWORD={clients.PASSWORD} psql service=db --tuples-only --no-align"
        self.cluster.site.run("witness", f'test "$({psql} -c "{query}")" = {count}')


class Blocks(Load):
    """QEMU's iSCSI initiator. It offers the disk by NBD to a ledger client, which never flushes."""

    step = 200

    def __init__(self, cluster):
        super().__init__(cluster, "iscsi")
        socket = cluster.client.folder / "lun.sock"
        self._uri = f"nbd+unix:///?socket={socket}"
        self._start("qemu-nbd", "--format=raw", "--cache=none", "--persistent", "-k", socket, LUN)
        wait_for(lambda: listens(socket))
        self._ledger, self._earlier = Ledger(LEDGER_BLOCKS, seed=29), 0
        self._client = self._new_client()

    def _new_client(self):
        client = LedgerClient(self._ledger, self._uri, seed=self._earlier, depth=4)
        return self.cluster.cleanups.enter_context(client)

    @property
    def acknowledged(self):
        return self._earlier + self._client.acknowledged

    def assert_nothing_is_lost(self):
        self._client.stop()
        assert_no_error_reached(self._client)
        assert not self._client.connection_losses
        judge_over_nbd(self._ledger, self._uri)
        self._earlier = self.acknowledged
        self._client = self._new_client()


@contextlib.contextmanager
def riding_through(event, *loads):
    """Around a fault: each client is writing before it and after it, and has lost nothing."""
    for load in loads:
        load.wait_progress()
    with contextlib.ExitStack() as stack:
        for load in loads:
            stack.enter_context(load.timed(event))
        yield
    for load in loads:
        load.assert_nothing_is_lost()
