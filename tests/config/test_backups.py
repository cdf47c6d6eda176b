"""The tables of stores and of a volume's schedule."""

import json

import pytest

from repl.cli.main import main
from repl.config import text
from repl.config.backups import BackupSettings
from repl.config.redaction import Redactor
from repl.config.settings import load_config
from repl.messages.errors import ConfigInvalid
from repl.node.supervisor.catalogue.reporting import file_volumes

HEAD = """
[node]
name = "alpha"
[nbd]
socket = "/run/nbd.sock"
[volumes.r0]
size = "1GiB"
backing = "r0.img"
peers = []
"""
STORE = '[stores.far]\nurl = "s3://bucket/prefix"\n'
SCHEDULE = STORE + '[volumes.r0.backup]\nstore = "far"\n'
HOURLY = SCHEDULE + 'every = "1h"\n'
SECRET = "hunter2"


@pytest.fixture
def file(tmp_path):
    def write(lines):
        (tmp_path / "repld.toml").write_text(HEAD + lines)
        return tmp_path / "repld.toml"

    return write


def test_a_schedule_is_read(file):
    config = load_config(file(HOURLY + 'keep = { daily = 7, last = 0 }\nrate_limit = "1MB/s"'))
    assert config.volumes["r0"].backup == BackupSettings("far", 3600, (("daily", 7),), 10**6)


def test_an_import_gets_a_period_that_an_older_node_can_read(file):
    config = load_config(file(SCHEDULE + 'every = "1w"'))
    assert file_volumes(config)["r0"].settings == {"backup": {"store": "far", "every": "7d"}}
    assert config.volume_tables["r0"]["backup"]["every"] == "1w"


@pytest.mark.parametrize(
    ("lines", "wrong_key"),
    [
        ("[stores.far]", "stores.far.url"),
        ('[stores.far]\nurl = "https://host/bucket"', "stores.far.url"),
        ('[stores.far]\nurl = "s3:/bucket"', "stores.far.url"),
        ('[stores.far]\nurl = "/b"\nkey_file = "/b/key"', "stores.far.key_file"),
        ('[stores.far]\nurl = "/b"\ncredentials_file = "/c"', "stores.far.credentials_file"),
        (HOURLY.replace('= "far"', '= "near"'), "volumes.r0.backup.store"),
        (SCHEDULE, "volumes.r0.backup.every"),
        *(
            (f"{SCHEDULE}every = {value}", "volumes.r0.backup.every")
            for value in ("24", '"24"', '""', '"0s"', '"1.5s"', '"400d"', '"often"')
        ),
        *(
            (f"{HOURLY}keep = {value}", "volumes.r0.backup.keep")
            for value in ("7", "{ dayly = 7 }", "{ daily = -1 }", '{ daily = "7" }')
        ),
        ("snapshot_size = 0\n" + HOURLY, "volumes.r0.backup"),
    ],
)
def test_the_one_wrong_key_is_named(file, lines, wrong_key):
    with pytest.raises(ConfigInvalid) as refusal:
        load_config(file(lines))
    assert [f" {wrong_key}:" in problem for problem in refusal.value.why.splitlines()] == [True]


@pytest.mark.parametrize("address", [f"s3://user:{SECRET}@host/b", f"s3://user:a/{SECRET}@host"])
@pytest.mark.parametrize(
    "lines",
    [
        '[stores.far]\nurl = "{}"',
        '[stores]\nfar = "{}"',
        '[stores.far]\nurl = ["{}"]',
        STORE + 'endpoint = "{}"',
        'backup = "{}"',
        '[volumes.r0.backup]\nstore = "{}"',
        "[stores.far]\nurl = {}",
    ],
)
def test_a_password_in_an_address_is_in_no_error_and_no_report(file, lines, address):
    path = file(lines.format(address))
    with pytest.raises(ConfigInvalid) as refusal:
        load_config(path)
    assert SECRET not in refusal.value.lines()
    if '"{}"' in lines:
        assert SECRET not in str(Redactor().configuration(text.parse(path.read_bytes())))


def test_check_warns_of_what_the_daemon_could_not_use(file, capsys):
    path = file('[stores.far]\nurl = "/usr"\nkey_file = "absent"')
    assert main(["--json", "config", "check", str(path)]) == 0
    keys = {each.partition(":")[0] for each in json.loads(capsys.readouterr().out)["warnings"]}
    assert {"stores.far.url", "stores.far.key_file"} <= keys
