"""A network namespace for the calling thread and the processes that it starts."""

import contextlib
import ctypes
import functools
import os
import subprocess

import pytest

from tests.support.probes import no_network_faults

CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)
_impossible = functools.cache(no_network_faults)


def run(*command):
    subprocess.run(command, check=True, timeout=20)


@contextlib.contextmanager
def own_network():
    """Enter a new namespace that has only loopback; it ends with its last socket and process."""
    if _impossible():
        pytest.skip("this machine cannot drop packets in a namespace")
    with open("/proc/thread-self/ns/net") as before:
        assert _libc.unshare(CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            run("ip", "link", "set", "lo", "up")
            yield
        finally:
            assert _libc.setns(before.fileno(), CLONE_NEWNET) == 0


@contextlib.contextmanager
def dropping(*matches):
    """Drop the packets that any of these nft expressions matches."""
    rules = "".join(f"{match} drop; " for match in matches)
    chain = f"chain in {{ type filter hook input priority 0; {rules}}}"
    run("nft", f"table inet faults {{ {chain}; }}")
    try:
        yield
    finally:
        run("nft", "delete table inet faults")
