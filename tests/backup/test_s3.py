"""The S3 backend: against MinIO and SeaweedFS, and against a mock of other providers and of faults.

All listen on loopback.
"""

import itertools
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from repl.backup.store import s3
from repl.backup.store.store import Store, backend_at
from repl.backup.upkeep.check import check
from repl.backup.upkeep.prune import prune
from repl.messages.errors import ReplError
from tests.backup.scene import KEY, back_up, code_of, new_store, published
from tests.support import minio, mock_s3, seaweedfs
from tests.support.certificates import make_certificates

PREFIX = "site/one"
LOCATION = f"s3://{minio.BUCKET}/{PREFIX}"
ATTEMPTS = 3
#: Each call, and its result while the bucket has only "a/key".
CALLS = {
    "get": (lambda it: it.get("a/key"), b"data"),
    "has": (lambda it: it.has("a/key"), True),
    "keys": (lambda it: list(it.keys("a")), ["a/key"]),
    "put": (lambda it: it.put("a/key", b"data"), None),
    "create": (lambda it: it.create("a/key", b"other"), False),
    "delete": (lambda it: it.delete("a/other"), None),
}


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(s3, "PAUSES_S", (0,) * (ATTEMPTS - 1))


@pytest.fixture
def server():
    with mock_s3.running() as server:
        server.objects[f"{PREFIX}/a/key"] = b"data"
        yield server


@pytest.fixture
def bucket(server):
    return s3.Bucket(LOCATION, server.credentials)


def error_of(call, *arguments):
    with pytest.raises(ReplError) as raised:
        call(*arguments)
    assert minio.USER not in raised.value.lines() and minio.SECRET not in raised.value.lines()
    return raised.value


def use(bucket):
    """Make a store, and take it through backups, a prune and a check."""
    store = new_store(bucket)
    assert not bucket.create("config", b"")
    first = back_up(store, "abc.d")
    back_up(store, "axc.d")
    prune(store, [first.id])
    assert published(store) == ["axc.d"]
    assert not check(store, read_data=True).damaged_objects
    bucket.put("damaged/00/empty", b"")
    assert bucket.has("damaged/00/empty") and bucket.get("damaged/00/empty") == b""
    assert list(bucket.keys("damaged/00")) == ["damaged/00/empty"]
    for _ in range(2):
        bucket.delete("damaged/00/empty")
    assert not bucket.has("damaged/00/empty") and bucket.get("damaged/00/empty") is None
    return store


NO_CONDITION = {"If-None-Match": (501, "NotImplemented")}
NO_SHA256 = {
    "x-amz-checksum-sha256": (400, "InvalidArgument", "Unsupported header 'x-amz-checksum-sha256'")
}
PROVIDERS = {
    "AWS": {},
    "AWS with Object Lock": {"is_locked": True},
    "B2": {"rejected": NO_CONDITION | NO_SHA256},
    "B2 with Object Lock": {"rejected": NO_CONDITION | NO_SHA256, "is_locked": True},
    "older RGW": {"rejected": NO_CONDITION, "ignored": ["x-amz-checksum-sha256"]},
    "no condition, no range": {"ignored": ["If-None-Match", "Range"]},
    "no tokens": {"gives_tokens": False, "page_keys": 2},
}


@pytest.mark.parametrize("provider", PROVIDERS)
def test_a_store_at_a_mocked_provider(provider):
    markers = dict.fromkeys((f"{PREFIX}/", f"{PREFIX}/backups/"), b"")
    with mock_s3.running(objects=markers, **PROVIDERS[provider]) as server:
        use(s3.Bucket(LOCATION, server.credentials))


@pytest.mark.parametrize(("provider", "refusals"), [("AWS", 0), ("B2 with Object Lock", 2)])
def test_the_checksum_is_found_once(provider, refusals):
    with mock_s3.running(**PROVIDERS[provider]) as server:
        bucket = s3.Bucket(LOCATION, server.credentials)
        for key in "abc":
            bucket.put(key, key.encode())
        assert len(server.requests) == 3 + refusals


def test_a_server_that_accepts_no_checksum_is_refused(server, bucket):
    server.is_locked, server.ignored = True, mock_s3.CHECKSUMS
    assert "checksum" in error_of(bucket.put, "key", b"data").next_step


def test_an_empty_object_is_no_folder_marker(bucket):
    bucket.put("b/empty", b"")
    assert list(bucket.keys("b")) == ["b/empty"]


def test_the_environment_cannot_redirect(server, monkeypatch):
    server.is_locked = True
    with mock_s3.running() as other:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.credentials["AWS_ENDPOINT_URL"])
        s3.Bucket(LOCATION, server.credentials).put("key", b"data")
    assert not other.requests


@pytest.mark.parametrize(
    "fault",
    [
        "reset",
        "cut",
        (400, "RequestTimeout"),
        (400, "IncompleteBody"),
        (408, "RequestTimeout"),
        (409, "OperationAborted"),
        (429, "TooManyRequests"),
        (500, "InternalError"),
        (503, "SlowDown"),
    ],
    ids=str,
)
def test_what_may_pass_is_retried(server, bucket, fault):
    for call, result in CALLS.values():
        server.faults = [fault] * (ATTEMPTS - 1)
        assert call(bucket) == result


@pytest.mark.parametrize(
    ("fault", "created"),
    [((409, "ConditionalRequestConflict"), True), ((412, "PreconditionFailed"), False)],
)
def test_a_create_that_meets_another(server, bucket, fault, created):
    server.faults = [None, fault]
    assert bucket.create("new", b"data") == created


@pytest.mark.parametrize(
    ("fault", "attempts", "code", "cause", "step"),
    [
        ("reset", ATTEMPTS, "STORE_FAILED", "reset by peer", "AWS_ENDPOINT_URL"),
        ((503, "SlowDown"), ATTEMPTS, "STORE_FAILED", "503", "try again"),
        ((507, "XMinioStorageFull"), 1, "STORE_FULL", "507", "free some"),
        ((403, "QuotaExceeded"), 1, "STORE_FULL", "Quota", "free some"),
        ((403, "AccessDenied", "storage cap exceeded"), 1, "STORE_FULL", "cap", "free some"),
        ((403, "AccessDenied"), 1, "STORE_DENIED", "AccessDenied", "rights"),
        ((400, "ExpiredToken"), 1, "STORE_DENIED", "has expired", "AWS_SESSION_TOKEN"),
        ((403, "RequestTimeTooSkewed"), 1, "STORE_DENIED", "clock", "timedatectl"),
        ((403, "InvalidObjectState"), 1, "STORE_FAILED", "archived", "restore"),
        ((301, "PermanentRedirect"), 1, "STORE_FAILED", "another region", "AWS_REGION"),
        ((400, "AuthorizationHeaderMalformed"), 1, "STORE_FAILED", "another region", "AWS_REGION"),
        ((404, "NoSuchBucket"), 1, "STORE_FAILED", "bucket does not exist", "make the bucket"),
        ((404, "a proxy's page"), 1, "STORE_FAILED", "404", "AWS_ENDPOINT_URL"),
    ],
    ids=str,
)
def test_lasting_errors_are_explained(server, bucket, fault, attempts, code, cause, step):
    for call, _ in CALLS.values():
        server.faults = [fault] * attempts
        error = error_of(call, bucket)
        assert (error.code, server.faults) == (code, [])
        assert cause in error.why and step in error.next_step


@pytest.mark.parametrize(
    ("habits", "requests"),
    [
        ({}, 4),
        ({"gives_tokens": False}, 4),
        ({"gives_tokens": False, "faults": [None, "cut", "reset"] * 2}, 8),
        ({"faults": [None, "cut"]}, 6),
    ],
)
def test_a_listing_has_each_key_once(server, bucket, habits, requests):
    keys = [f"index/ab12/{each}" for each in ("a", "b", "c", "d", "e", "f", "z~", "é#%")]
    server.objects = {f"{PREFIX}/{key}": b"x" for key in (*keys, "index/ab123/other")}
    vars(server).update(habits, page_keys=3)
    assert list(bucket.keys("index/ab12")) == keys
    assert len(server.requests) <= requests


def test_a_listing_ends_although_a_marker_sorts_after_its_neighbour(server, bucket):
    server.objects |= {f"{PREFIX}/b-c": b"x", f"{PREFIX}/b/": b""}
    assert set(itertools.islice(keys := bucket.keys(""), 9)) == {"a/key", "b-c"}
    assert not next(keys, None)


def test_a_listing_whose_end_cannot_be_confirmed_fails(server, bucket):
    server.objects = {f"{PREFIX}/{key}": b"x" for key in "abc"}
    vars(server).update(gives_tokens=False, page_keys=2, ignored=["start-after"])
    assert "start-after" in error_of(list, bucket.keys("")).why


def test_a_private_authority(tmp_path, monkeypatch):
    make_certificates(tmp_path / "other", "s3")
    with mock_s3.running(make_certificates(tmp_path / "prïvate", "s3")) as server:

        def trusting(bundle):
            given = server.credentials | {"AWS_CA_BUNDLE": bundle}
            return backend_at(LOCATION, minio.write_credentials(tmp_path, given))

        for bundle in ("", "other/ca.crt"):
            error = error_of(trusting(bundle).get, "config")
            assert "certificate is not trusted" in error.why and "AWS_CA_BUNDLE" in error.next_step
        new_store(trusting("prïvate/ca.crt"))
        monkeypatch.chdir(tmp_path / "prïvate")
        for name, value in (server.credentials | {"AWS_CA_BUNDLE": "ca.crt"}).items():
            monkeypatch.setenv(name, value)
        assert backend_at(LOCATION).has("config")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "AWS_ACCESS_KEY_ID=sesame",
        "AWS_ACCESS_KEY_ID=sesame\nAWS_SECRET_ACCESS_KEY=",
        "sesame",
        "AWS_ACCESS_KEY_ID=sesame\x01\nAWS_SECRET_ACCESS_KEY=b",
        "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_ENDPOINT_URL=http://a:sesame@127.0.0.1",
        "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\nAWS_CA_BUNDLE=absent",
        "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=sesame\nAWS_CA_BUNDLE=credentials",
        None,
    ],
)
def test_bad_credentials_never_reach_the_library(text, tmp_path, monkeypatch):
    monkeypatch.setattr(s3, "S3Store", lambda *_, **__: pytest.fail("the library was called"))
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    file = tmp_path / "credentials"
    file.write_text(text or "")
    with pytest.raises(ReplError) as raised:
        backend_at(LOCATION, None if text is None else file)
    assert raised.value.code == "STORE_CREDENTIALS"
    assert "sesame" not in raised.value.lines()


@pytest.mark.parametrize(
    "line", ["{}=a#b", "\ufeff{} = 'a#b'\r", 'export {}="a#b"  # checked', "# old\n{}=a#b\t# new"]
)
def test_a_credentials_file_is_read_as_a_shell_would(line, tmp_path):
    (tmp_path / "file").write_text(line.format("AWS_SECRET_ACCESS_KEY"))
    assert s3.read_credentials(tmp_path / "file") == {"AWS_SECRET_ACCESS_KEY": "a#b"}


@pytest.mark.slow
@pytest.mark.parametrize("program", [minio, seaweedfs], ids=["MinIO", "SeaweedFS"])
def test_a_store_on_a_real_server(tmp_path, program):
    with program.running(tmp_path) as file:
        credentials = s3.read_credentials(file)
        bucket = backend_at(LOCATION, file)
        assert minio.request(credentials, "PUT", f"{minio.BUCKET}/{PREFIX}/")[0] == 200
        assert code_of(Store.open, bucket, KEY) == "NO_SUCH_STORE"
        neighbour = new_store(backend_at(f"{LOCATION}2", file))
        back_up(neighbour, "ab")
        store = use(bucket)
        assert published(neighbour) == ["ab"]
        for key in list(bucket.keys("chunks")):
            bucket.put(key, b"rot")
        assert check(store, read_data=True).damaged_backups

        # More than a page, with names that sort differently as paths and as text.
        keys = [f"many/{it}/{at}" for it in ("ab", "ab-c", "ab12") for at in range(350)]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda key: bucket.put(key, b""), keys))
        assert sorted(bucket.keys("many")) == sorted(keys)
        for key in bucket.keys("many/ab"):
            bucket.delete(key)
        assert sorted(bucket.keys("many")) == sorted(keys[350:])

        denied = s3.Bucket(LOCATION, credentials | {"AWS_SECRET_ACCESS_KEY": "mistyped"})
        absent = s3.Bucket("s3://absent", credentials)
        for name, (call, _) in CALLS.items():
            assert code_of(call, denied) == "STORE_DENIED"
            # SeaweedFS makes a bucket when an administrator writes to it.
            if program is minio or name not in ("put", "delete"):
                assert "bucket does not exist" in error_of(call, absent).why
    assert code_of(Store.open, bucket, KEY) == "STORE_FAILED"


@pytest.mark.slow
def test_object_lock_behind_tls_keeps_what_was_deleted(tmp_path):
    with minio.running(tmp_path, make_certificates(tmp_path / "tls", "s3")) as file:
        credentials = s3.read_credentials(file)

        def ask(*request, **options):
            status, body = minio.request(credentials, *request, **options)
            assert status < 300, body
            return body

        ask("PUT", "locked", headers={"x-amz-bucket-object-lock-enabled": "true"})
        rule = (
            b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>"
            b"<DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention>"
            b"</Rule></ObjectLockConfiguration>"
        )
        ask("PUT", "locked", "object-lock=", rule)
        untrusting = s3.Bucket("s3://locked", credentials | {"AWS_CA_BUNDLE": ""})
        assert "certificate is not trusted" in error_of(new_store, untrusting).why
        store = use(bucket := backend_at("s3://locked", file))

        lost = list(bucket.keys(""))
        for key in lost:
            bucket.delete(key)
        assert not list(bucket.keys(""))
        marker = r"<DeleteMarker>.*?<Key>(.*?)</Key>.*?<VersionId>(.*?)</VersionId>"
        for key, version in re.findall(marker, ask("GET", "locked", "versions=")):
            if key in lost:
                ask("DELETE", f"locked/{key}", f"versionId={version}")
        assert published(store) == ["axc.d"]
