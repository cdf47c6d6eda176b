"""A real S3 server on loopback or in a namespace, with one bucket."""

import contextlib
import http.client
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.daemon import wait_for

PROGRAM = Path(__file__).resolve().parents[2] / ".cache/minio/bin/minio"
HEALTH = "/minio/health/cluster"
BUCKET = "backups"
USER = "test-user-4711"
SECRET = "test-secret-0815"


def credentials(port):
    return {
        "AWS_ACCESS_KEY_ID": USER,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
    }


def prepare(folder, address, user=USER, secret=SECRET):
    """Make the bucket in `folder`. Return the command and the environment of its server."""
    if not PROGRAM.exists():
        pytest.skip("needs MinIO:  deploy/setup/setup.sh slow")
    (folder / "minio" / BUCKET).mkdir(parents=True)
    environment = {
        "HOME": str(folder),
        "MINIO_ROOT_USER": user,
        "MINIO_ROOT_PASSWORD": secret,
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_CALLHOME_ENABLE": "off",
    }
    return [PROGRAM, "server", "--quiet", "--address", address, folder / "minio"], environment


@contextlib.contextmanager
def running(folder):
    """Yield the credentials file of a new server."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command, environment = prepare(folder, f"127.0.0.1:{port}")
    file = folder / "credentials"
    file.write_text("".join(f"{name}={value}\n" for name, value in credentials(port).items()))
    with subprocess.Popen(command, env=environment) as server:
        try:
            wait_for(lambda: _is_ready(port), what="MinIO is ready")
            yield file
        finally:
            server.kill()


def start_on(machine, credentials):
    """Start the server that `credentials` name on a `LabMachine`. It ends with the machine."""
    url = credentials["AWS_ENDPOINT_URL"]
    user, secret = credentials["AWS_ACCESS_KEY_ID"], credentials["AWS_SECRET_ACCESS_KEY"]
    command, environment = prepare(machine.folder, url.removeprefix("http://"), user, secret)
    machine.popen(command, env={**environment, "PATH": os.environ["PATH"]})
    ask = f"import urllib.request as r; r.build_opener(r.ProxyHandler({{}})).open('{url}{HEALTH}')"
    wait_for(lambda: machine.call(sys.executable, "-c", ask).returncode == 0, what="MinIO is ready")


def _is_ready(port):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    with contextlib.suppress(OSError), contextlib.closing(connection):
        connection.request("GET", HEALTH)
        return connection.getresponse().status == 200
    return False
