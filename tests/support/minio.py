"""A real S3 server on loopback, with one bucket."""

import contextlib
import http.client
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.daemon import wait_for

PROGRAM = Path(__file__).resolve().parents[2] / ".cache/minio/minio"
BUCKET = "backups"
USER = "test-user-4711"
SECRET = "test-secret-0815"


def credentials(port):
    return {
        "AWS_ACCESS_KEY_ID": USER,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
    }


@contextlib.contextmanager
def running(folder):
    """Yield the credentials file of a new server."""
    if not PROGRAM.exists():
        pytest.skip("needs MinIO:  deploy/setup/fetch-minio.sh .cache/minio")
    (folder / "minio" / BUCKET).mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    file = folder / "credentials"
    file.write_text("".join(f"{name}={value}\n" for name, value in credentials(port).items()))
    environment = {
        "HOME": str(folder),
        "MINIO_ROOT_USER": USER,
        "MINIO_ROOT_PASSWORD": SECRET,
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_CALLHOME_ENABLE": "off",
    }
    command = [PROGRAM, "server", "--quiet", "--address", f"127.0.0.1:{port}", folder / "minio"]
    with subprocess.Popen(command, env=environment) as server:
        try:
            wait_for(lambda: _is_ready(port), what="MinIO is ready")
            yield file
        finally:
            server.kill()


def _is_ready(port):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    with contextlib.suppress(OSError), contextlib.closing(connection):
        connection.request("GET", "/minio/health/cluster")
        return connection.getresponse().status == 200
    return False
