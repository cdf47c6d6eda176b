"""`replctl report` against a real daemon that runs, hangs or is down."""

import json
import os
import stat
import tarfile
from pathlib import Path

import pytest

from repl.config.redaction import REMOVED, Redactor
from tests.support import libnbd
from tests.support.daemon import MIB, Node, VolumeSpec, wait_for

SECRET = "hunter2"
PEM = f"-----BEGIN EC PRIVATE KEY-----\nMHc{SECRET}pem\n-----END EC PRIVATE KEY-----"
FROM_THE_DAEMON = {"daemon.json", "status.json"}


@pytest.fixture
def programs(tmp_path, monkeypatch):
    """A folder with a journal that has nothing, and a systemctl that fails."""
    folder = tmp_path / "bin"
    folder.mkdir()
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    write_script(folder / "journalctl", "")
    write_script(folder / "systemctl", "exit 1")
    return folder


def write_script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def node(tmp_path_factory, programs):
    """A primary with a secret in its data, and a service that fails and prints its arguments."""
    write_script(programs / "app", '[ "$4" != start ] || { echo "no login with $2, $3"; exit 1; }')
    start = f'start = ["command:{programs}/app -p {SECRET}word --key={SECRET}option"]'
    volumes = (VolumeSpec("r0", MIB), VolumeSpec("r1", MIB, (start,)))
    node = Node("alpha", tmp_path_factory.mktemp("node"), volumes)
    node.write_config(f"# root's password is {SECRET}\n{node.config_text()}")
    try:
        node.start()
        for volume in ("r0", "r1"):
            node.wait_open(volume)
            node.ctl("promote", volume)
        client = libnbd.load().NBD()
        client.connect_uri(node.uri())
        client.pwrite(f"{SECRET}\n".encode() * (MIB // 8), 0)
        client.shutdown()
        events = node.state_dir / "events.ndjson"
        wait_for(lambda: f"no login with {SECRET}word" in events.read_text())
        yield node
    finally:
        node.clean_up()


def report(replctl, folder, *options):
    """Return the reply and the archive's files, after checking that they have no secret."""
    path = folder / f"report-{len(os.listdir(folder))}.tar.gz"
    result = replctl("--json", "report", str(path), *map(str, options))
    assert result.exit_status == 0, result
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with tarfile.open(path) as archive:
        files = {
            Path(each.name).name: archive.extractfile(each).read().decode() for each in archive
        }
    reply = json.loads(result.out)
    assert set(files) == {"README.txt", *reply["included"]}
    assert all(f"{name}: {why}" in files["README.txt"] for name, why in reply["missing"].items())
    assert not [name for name, text in {**files, "reply": result.out}.items() if SECRET in text]
    return reply, files


def test_report_has_all_that_can_be_had_and_no_secret(node, replctl, tmp_path):
    options = ("--socket", node.control, "--log", node.log_path)

    def check(lacks, *more):
        reply, files = report(replctl, tmp_path, *options, *more)
        assert set(reply["missing"]) >= {"units.txt", "kernel.txt", *lacks}
        return files

    files = check(())
    assert json.loads(files["status.json"])["volumes"][0]["role"] == "primary"
    assert (
        json.loads(files["daemon.json"])["version"] == json.loads(files["versions.json"])["replctl"]
    )
    (configuration,) = json.loads(files["configuration.json"]).values()
    assert configuration["volumes"]["r0"]["backing"] == str(node.backing())
    assert "no login with" in files["log.txt"]

    options += ("--config", node.config_path)
    node.freeze()
    check(FROM_THE_DAEMON, "--timeout", 1)

    node.kill()
    (node.state_dir / "volumes/r1.meta").write_text(SECRET * 4096)
    with (node.state_dir / "events.ndjson").open("a") as events:
        events.write('{"torn')
    files = check(FROM_THE_DAEMON)
    assert "(1 generations" in files["metadata.txt"] and "METADATA_" in files["metadata.txt"]
    *events, torn = json.loads(files["events.json"])
    assert "SERVICE_FAILED" in {event["code"] for event in events} and torn == '{"torn'

    assert "log.txt" not in check({"log.txt"}, "--log", node.backing())


def test_broken_configuration_and_a_hanging_journal_cost_only_their_parts(
    replctl, daemon, programs, tmp_path
):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/broken.toml").write_text(f"{SECRET} = 1\n{SECRET} = 2\n[{SECRET}")
    (tmp_path / "token").write_text(f"{SECRET}token\n")
    (tmp_path / "repld.toml").write_text(
        f"""
        [node]
        state_dir = "state"
        web_token_file = {{beta = "other", alpha = "token"}}
        web_tokn = "{SECRET}typo"
        [tls]
        key = '''{PEM}'''
        [hook]
        command.alpha = ["/bin/notify", "https://chat.example/{SECRET}hook"]
        command.beta = ["/bin/notify", "{SECRET}beta"]
        [failover]
        endpoints = ["https://root:{SECRET}url@127.0.0.1:1"]
        [volumes.token]
        size = "1GiB"
        start = [{{service = "mount:/srv", options = "ro,password={SECRET}mount"}}]
        """
    )
    said = f"{SECRET}token, {SECRET}typo and https://chat.example/{SECRET}hook"
    daemon.on("GET", "/v1/status", (200, {"why": said}))
    config = ("--config", tmp_path / "repld.toml")
    reply, files = report(replctl, tmp_path, *config)
    assert {str(tmp_path / "conf.d/broken.toml"), "metadata.txt"} <= set(reply["missing"])
    (table,) = json.loads(files["configuration.json"]).values()
    assert (table["node"]["state_dir"], table["node"]["web_tokn"]) == ("state", REMOVED)
    assert table["volumes"]["token"]["size"] == "1GiB"
    assert json.loads(files["status.json"]) == {"why": f"{REMOVED}, {REMOVED} and {REMOVED}"}

    write_script(programs / "journalctl", "exec sleep 600")
    assert "log.txt" in report(replctl, tmp_path, *config, "--timeout", 1)[0]["missing"]


@pytest.mark.parametrize(
    ("text", "left"),
    [
        ("command:/bin/app backups current is started", "command:/bin/app * is started"),
        ("command:/bin/app backups former is started\nnext", "command:/bin/app *\nnext"),
        ("command:/bin/other -p 'a b'", "command:/bin/other *"),
        (f"before {PEM} after", "before * after"),
        (PEM[:-10], "*"),
        ("/bin/notify cannot reach my room", "/bin/notify cannot reach *"),
        ("Authorization: Bearer abc.def", "Authorization: Bearer *"),
        ("GET /?token=abc&x=1 PGPASSWORD='a b' c", "GET /?token=*&x=1 PGPASSWORD=* c"),
        ("nbd://127.0.0.1/r0 repl-mount@r0", "nbd://127.0.0.1/r0 repl-mount@r0"),
    ],
)
def test_secrets_that_the_configuration_no_longer_has_are_removed_too(text, left):
    redactor = Redactor()
    redactor.configuration({"volumes": {"r0": {"start": ["command:/bin/app backups current"]}}})
    redactor.configuration({"hook": {"command": ["/bin/notify", "--to", "my room"]}})
    assert redactor.text(text) == left.replace("*", REMOVED)


@pytest.mark.parametrize("name", ["backing.img", "no/folder.tar.gz"])
def test_file_that_exists_or_cannot_be_made_is_refused(replctl, programs, tmp_path, name):
    (tmp_path / "backing.img").write_text("data")
    (tmp_path / "repld.toml").write_text('node.state_dir = "state"')
    config = ("--config", str(tmp_path / "repld.toml"))
    assert (
        replctl("--json", "report", str(tmp_path / name), *config).error()["code"] == "REPORT_FILE"
    )
    assert (tmp_path / "backing.img").read_text() == "data"
