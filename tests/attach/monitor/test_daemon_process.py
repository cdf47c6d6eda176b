"""A daemon that still runs is stopping; one that has exited is gone."""

import subprocess
import sys

from repl.attach.monitor.daemon_liveness import DaemonProcess

LISTENER = """
import socket, sys
with socket.socket(socket.AF_UNIX) as listener:
    listener.bind(sys.argv[1])
    listener.listen()
    print(flush=True)
    listener.accept()
sys.stdin.read()
"""


def test_daemon_without_listeners_counts_as_gone_only_once_it_has_exited(tmp_path):
    path = str(tmp_path / "control")
    command = [sys.executable, "-c", LISTENER, path]
    process = DaemonProcess(path)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as daemon:
        daemon.stdout.readline()
        process.identify()
        assert process.why_absent(listening=False)
        # It listens and does not have the volume: that is no stop.
        assert not process.why_absent(listening=True)
    assert not process.why_absent(listening=False)
