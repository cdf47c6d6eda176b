"""The tests' three machines, with the build and etcd's timing of an installation."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

from bench.processes import ContenderBroke, missing_command
from repl.cluster.setup.voter import HEARTBEATS_PER_ELECTION, election_timeout_ms
from tests.support.daemon import VolumeSpec
from tests.support.etcd import ETCD
from tests.support.lab import Lab
from tests.support.lab_packages import PACKAGES
from tests.support.pair import Pair

VOLUME = VolumeSpec("r0", 64 << 20)


def missing() -> str:
    """Return why no cluster can be built here, or nothing."""
    if os.geteuid() != 0:
        return "the machines are made of namespaces, which needs root"
    for path in (ETCD, PACKAGES):
        if not path.exists():
            return f"{path} is missing: `make bench-failover` fetches it"
    return missing_command("unshare", "nsenter", "ip")


@contextlib.contextmanager
def serving_cluster(
    lease_s: float,
    volume: VolumeSpec = VOLUME,
    *,
    timeouts: dict[str, float] | None = None,
    prepare: Callable[[Lab, contextlib.ExitStack], None] | None = None,
    is_ready: bool = True,
) -> Iterator[Lab]:
    """Yield a cluster in which alpha serves. Raises ContenderBroke.

    prepare: called before any daemon starts. Its stack ends before the machines do.
    is_ready: whether to wait until beta could take over.
    """
    try:
        with Lab.make((volume,), timeouts, lease_s=lease_s) as lab, contextlib.ExitStack() as stack:
            if prepare is not None:
                prepare(lab, stack)
            election_ms = election_timeout_ms(lease_s)
            for voter in lab.voters.values():
                voter.options = [
                    f"--election-timeout={election_ms}",
                    f"--heartbeat-interval={election_ms // HEARTBEATS_PER_ELECTION}",
                    "--pre-vote=true",
                ]
            lab.start_voters()
            Pair.start(lab)
            primary = lab.wait_ready() if is_ready else lab.wait_serving()
            assert primary is lab.alpha, "beta was promoted instead of alpha"
            yield lab
    except AssertionError as error:
        raise ContenderBroke(str(error)) from error
