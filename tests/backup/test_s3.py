"""The S3 backend: against MinIO, and against a server that fails. Both listen on loopback."""

import contextlib
import http.server
import threading
from datetime import timedelta

import pytest

from repl.backup import s3
from repl.backup.check import check
from repl.backup.prune import prune
from repl.backup.store import Store, backend_at
from tests.backup.scene import KEY, back_up, code_of, name_of, new_store, published
from tests.support import minio

LOCATION = f"s3://{minio.BUCKET}/site/one"


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setitem(s3.RETRIES, "max_retries", 2)
    monkeypatch.setitem(s3.RETRIES, "backoff", {"init_backoff": timedelta(milliseconds=1)})


@contextlib.contextmanager
def answering(*statuses):
    """Yield the credentials for a server that answers so, and quotes them in each answer."""
    left = list(statuses)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_PUT(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            body = f"{self.headers['Authorization']} {minio.SECRET}".encode()
            self.send_response(left.pop(0))
            self.send_header("ETag", '"1"')
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield minio.credentials(server.server_port)
        finally:
            server.shutdown()
    assert not left


def test_passing_errors_are_retried_and_the_environment_cannot_redirect(monkeypatch):
    with answering() as other, answering(500, 503, 200) as credentials:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other["AWS_ENDPOINT_URL"])
        s3.Bucket(LOCATION, credentials).put("key", b"data")


@pytest.mark.parametrize(
    ("statuses", "code"),
    [
        ([503] * 3, "STORE_FAILED"),
        ([507] * 3, "STORE_FULL"),
        ([403], "STORE_DENIED"),
        ([404], "STORE_FAILED"),
    ],
)
def test_lasting_errors_are_explained_without_the_credentials(statuses, code):
    with answering(*statuses) as credentials, pytest.raises(s3.ReplError) as raised:
        s3.Bucket(LOCATION, credentials).put("key", b"data")
    assert raised.value.code == code
    assert minio.USER not in raised.value.lines() and minio.SECRET not in raised.value.lines()


@pytest.mark.parametrize(
    "text",
    [
        "",
        "AWS_ACCESS_KEY_ID=sesame",
        "AWS_ACCESS_KEY_ID=sesame\nAWS_SECRET_ACCESS_KEY=",
        "sesame",
        "AWS_ACCESS_KEY_ID=sesame\x01\nAWS_SECRET_ACCESS_KEY=b",
        "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_ENDPOINT_URL=http://a:sesame@127.0.0.1",
        None,
    ],
)
def test_bad_credentials_never_reach_the_library(text, tmp_path, monkeypatch):
    monkeypatch.setattr(s3, "S3Store", lambda *_, **__: pytest.fail("the library was called"))
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    file = tmp_path / "credentials"
    file.write_text(text or "")
    with pytest.raises(s3.ReplError) as raised:
        backend_at(LOCATION, None if text is None else file)
    assert raised.value.code == "STORE_CREDENTIALS"
    assert "sesame" not in raised.value.lines()


@pytest.mark.slow
def test_a_store_on_a_real_server(tmp_path):
    with minio.running(tmp_path) as file:
        credentials = s3.read_credentials(file)
        bucket = backend_at(LOCATION, file)
        assert code_of(Store.open, bucket, KEY) == "NO_SUCH_STORE"
        neighbour = new_store(backend_at(f"{LOCATION}2", file))
        back_up(neighbour, "ab")
        new_store(bucket)
        assert not bucket.create("config", b"")
        store = Store.open(bucket, KEY)
        first = back_up(store, "abc.d")
        assert back_up(store, "axc.d").read_bytes == store.chunk_bytes
        bucket.put(f"chunks/{name_of(store, 'c').hex()[:2]}/{name_of(store, 'c').hex()}", b"rot")
        assert len(check(store, read_data=True).damaged_backups) == 2
        back_up(store, "axc.d")
        assert prune(store, [first.id]).deleted_chunks == 2
        assert (published(store), published(neighbour)) == (["axc.d"] * 2, ["ab"])
        assert check(store).damaged_objects == 0
        denied = s3.Bucket(LOCATION, credentials | {"AWS_SECRET_ACCESS_KEY": "mistyped"})
        assert code_of(Store.open, denied, KEY) == "STORE_DENIED"
        assert code_of(new_store, denied) == "STORE_DENIED"
        assert code_of(new_store, s3.Bucket("s3://absent", credentials)) == "STORE_FAILED"
    assert code_of(Store.open, bucket, KEY) == "STORE_FAILED"


@pytest.mark.parametrize(
    "line", ["{}=a#b", "\ufeff{} = 'a#b'\r", 'export {}="a#b"  # checked', "# old\n{}=a#b\t# new"]
)
def test_a_credentials_file_is_read_as_a_shell_would(line, tmp_path):
    (tmp_path / "file").write_text(line.format("AWS_SECRET_ACCESS_KEY"))
    assert s3.read_credentials(tmp_path / "file") == {"AWS_SECRET_ACCESS_KEY": "a#b"}
