"""Signals that operators send by habit end no process of the daemon."""

import os
import signal
import subprocess
from pathlib import Path

from tests.support.daemon import wait_for
from tests.support.ledger_client import LedgerClient

HABITUAL = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE, signal.SIGALRM)


def lone(pair):
    pair.alpha.peer = None
    pair.alpha.write_config()
    return pair.alpha


def test_signals_to_the_process_group_are_logged_and_clients_notice_nothing(pair, ledger):
    node = lone(pair)
    node.popen = subprocess.Popen  # so that the signals meet the imports
    node.start(wait=False)
    pid = node.process.pid
    # A compiled library is mapped: the interpreter is up, and most imports are still to come.
    wait_for(lambda: "_asyncio" in Path(f"/proc/{pid}/maps").read_text() or node.log_text())

    def signal_until_open():
        for number in HABITUAL:
            os.killpg(pid, number)
        return node.process.poll() is not None or not node.volume()["problem"]

    wait_for(signal_until_open)
    assert node.process.poll() is None
    node.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    node.promote()
    with LedgerClient(ledger, node.uri()) as client:
        for number in HABITUAL:
            client.wait_acknowledged(20)
            os.killpg(pid, number)
        node.signal_worker(signal.SIGTERM)
        client.wait_acknowledged(20)
    assert client.connections == 1
    assert node.volume()["worker_starts_total"] == 1

    def logged(number, part):
        lines = node.log_text().splitlines()
        return any(number.name in line and f"part={part}" in line for line in lines)

    wait_for(lambda: all(logged(n, part) for n in HABITUAL for part in ("node", "volume")))
    wait_for(lambda: logged(signal.SIGTERM, "volume"))
    assert node.stop() == 0


def test_daemon_outlives_its_terminal_and_still_stops_cleanly(pair):
    node = lone(pair)
    terminal, line = os.openpty()
    node.process = subprocess.Popen(
        ["setsid", "--ctty", *node.repld_command()],
        stdin=line,
        stdout=line,
        stderr=line,
        cwd=node.root,
        env={key: value for key, value in os.environ.items() if key != "PYTHONUNBUFFERED"},
    )
    node.groups.append(node.process.pid)
    os.close(line)
    try:
        node.wait_open()
    finally:
        os.close(terminal)
    node.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    node.promote()
    node.wait_primary()
    assert node.stop() == 0
