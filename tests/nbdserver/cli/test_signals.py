"""`python -m nbdserver` outlives habitual signals, and runs on a Python that lacks some calls."""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.nbdserver.raw_client import RawClient, go, write
from tests.nbdserver.serving import DEADLINE_S, ROOT, ServerProcess, wait_for
from tests.nbdserver.tls_client import client_context, start_tls
from tests.support.certificates import make_certificates, server_folder

HABITUAL = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPIPE)


def handles_all(pid):
    """Whether the process ignores or catches them all. Under `nohup` it inherits one of them."""
    ignored, caught = re.findall(r"Sig(?:Ign|Cgt):\s(\w+)", Path(f"/proc/{pid}/status").read_text())
    handled = int(ignored, 16) | int(caught, 16)
    return all(handled >> (number - 1) & 1 for number in HABITUAL)


@pytest.mark.covers("nbd/signals")
def test_signals_to_the_whole_group_end_nothing_from_start_to_stop(disk, tmp_path):
    certificates = make_certificates(tmp_path / "tls", "server")
    path, log = tmp_path / "s", tmp_path / "log"
    command = [sys.executable, "-m", "nbdserver", disk, f"--socket={path}", "--tls=allowed"]
    command.append(f"--tls-certificates={server_folder(certificates, 'server')}")
    with log.open("w") as stderr:
        process = subprocess.Popen(command, cwd=ROOT, stderr=stderr, start_new_session=True)

    def signal_until(done):
        give_up_s = time.monotonic() + DEADLINE_S
        while not done():
            assert process.returncode is None, log.read_text()
            assert time.monotonic() < give_up_s
            for number in HABITUAL:
                os.killpg(process.pid, number)
            time.sleep(0.01)
            process.poll()

    try:
        # No program can protect the start of its interpreter.
        wait_for(lambda: handles_all(process.pid), "it has begun to run")
        signal_until(lambda: "ready" in log.read_text())
        context = client_context(certificates / "ca.crt")
        with start_tls(RawClient.to_unix(path).greet(), context) as client:
            client.send(go())
            assert [client.option_reply().type for _ in range(3)] == [3, 3, 1]
            lines = len(log.read_text().splitlines())
            signal_until(lambda: len(log.read_text().splitlines()) > lines + 10)
            assert client.ask(write(0, b"alive")) == 0
        process.terminate()
        signal_until(lambda: process.poll() is not None)
    finally:
        process.kill()
        process.wait()
    assert process.returncode == 0
    assert not re.search("TLS proxy|Traceback", log.read_text())


def test_python_without_preadv2_and_pidfd_open_serves_cached_and_cold_data(
    disk, tmp_path, monkeypatch
):
    (tmp_path / "sitecustomize.py").write_text("import os\ndel os.RWF_NOWAIT, os.pidfd_open\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with ServerProcess(disk, tmp_path) as server, RawClient.to_unix(server.socket) as client:
        client.go()
        assert client.ask(write(4096, b"cached")) == 0
        assert client.ask_read(4096, 6) == b"cached"
        with disk.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert client.ask_read(4096, 6) == b"cached"
    assert server.log == []
