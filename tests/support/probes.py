"""Probes that prove at run time why a test was skipped (`tests/allowed_skips.txt` names them).

A probe returns True only when it has *seen* that the machine lacks what the test needs. Tests ask
the same probe before they skip, so a skip and its proof can never disagree.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.support.patience import PATIENCE

PROBE_DEADLINE_S = 20.0 * PATIENCE


def no_network_namespaces() -> bool:
    """This user or kernel refuses a network, mount, UTS and process namespace with a veth pair."""
    script = "ip link add probe0 type veth peer name probe1 && mount -t tmpfs none /srv"
    command = ["unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child"]
    try:
        done = subprocess.run(
            [*command, "--mount-proc", "sh", "-c", script],
            capture_output=True,
            timeout=PROBE_DEADLINE_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return True
    return done.returncode != 0


def no_network_faults() -> bool:
    """This user or kernel cannot drop packets with nft or shape them with tbf in a namespace."""
    script = (
        "ip link add probe0 type veth peer name probe1"
        " && nft add table ip probe && tc qdisc add dev probe0 root tbf rate 1mbit burst 32kbit"
        " latency 10ms"
    )
    try:
        done = subprocess.run(
            ["unshare", "--net", "sh", "-c", script],
            capture_output=True,
            timeout=PROBE_DEADLINE_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return True
    return done.returncode != 0 or no_network_namespaces()


def not_root() -> bool:
    """Only root can act as another user."""
    return os.geteuid() != 0


def no_systemd_guest() -> bool:
    """debootstrap needs root, and it runs the x86-64 programs of the guest on this machine."""
    return os.geteuid() != 0 or os.uname().machine != "x86_64"


def no_immutable_attribute() -> bool:
    """This user, or the filesystem of temporary files, cannot make a directory immutable."""
    with tempfile.TemporaryDirectory(prefix="repl-") as folder:
        command = ["sh", "-c", 'chattr +i "$0" && chattr -i "$0"', folder]
        return subprocess.run(command, capture_output=True, check=False).returncode != 0


def no_kubernetes() -> bool:
    """Set-up could not fetch Kubernetes, or this user cannot run it."""
    kubelet = Path(__file__).resolve().parents[2] / ".cache/kubernetes/kubelet"
    return not kubelet.exists() or not_root() or no_network_namespaces()


PROBES: dict[str, Callable[[], bool]] = {
    "no_network_namespaces": no_network_namespaces,
    "no_network_faults": no_network_faults,
    "not_root": not_root,
    "no_kubernetes": no_kubernetes,
    "no_systemd_guest": no_systemd_guest,
    "no_immutable_attribute": no_immutable_attribute,
}
