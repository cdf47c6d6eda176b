"""A configuration as people type it and editors save it: it means the same, or is refused."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.cli.main import main
from repl.config import text
from repl.config.settings import load_config
from repl.messages.errors import ConfigInvalid
from tests.config.test_settings import load, problems, write

CLEAN = """# Grüße
[node]
name = "alpha"
listen = "127.0.0.1:7790"
metrics = "127.0.0.1:9790"
insecure = true
[nbd]
listen = "127.0.0.1:10809"
limits.total_bytes = "64MiB"
[timeouts]
peer_timeout_s = 90
[peers.beta]
address = "[fd00::2]:7790"
[volumes.r0]
size = "10GiB"
backing = "r0.img"
peers = ["beta"]
alone = "ask"
resync_rate_limit = "200MiB/s"
start = ["mount:/srv/data"]
"""


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r", "\r\r\n", " \t\n"])
@pytest.mark.parametrize(
    "encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]
)
@pytest.mark.covers("field/editors-encoding")
def test_encoding_and_line_ends_do_not_matter(tmp_path: Path, encoding: str, line_end: str) -> None:
    clean = load(tmp_path, CLEAN)
    Path(clean.file).write_bytes(CLEAN.replace("\n", line_end).encode(encoding))
    assert load_config(clean.file) == clean


@pytest.mark.parametrize(
    ("clean", "typed"),
    [
        ('"10GiB"', '"10G"'),
        ('"10GiB"', "' 10 gib '"),
        ('"200MiB/s"', '"200M"'),
        ('"64MiB"', '"64m"'),
        ('"[fd00::2]:7790"', '"fd00::2"'),
        ('"[fd00::2]:7790"', '["[fd00::2]"]'),
        ("address =", "addresses ="),
        ("127.0.0.1:7790", "127.0.0.1"),
        ("127.0.0.1:9790", "127.0.0.1 "),
        ("127.0.0.1:10809", "127.0.0.1"),
        ('["beta"]', '"beta"'),
        ('["mount:/srv/data"]', '"mount:/srv/data"'),
        ('"ask"', '"Ask"'),
        ("true", '"Yes"'),
        ("= 90", '= "1m 30s"'),
    ],
)
@pytest.mark.covers("field/sizes-as-typed", "field/short-forms")
def test_other_spellings_mean_the_same(tmp_path: Path, clean: str, typed: str) -> None:
    assert CLEAN.count(clean) == 1
    found = load(tmp_path, CLEAN.replace(clean, typed))
    assert found == load(tmp_path, CLEAN)
    assert not found.notes


def test_path_in_an_unknown_encoding_is_not_guessed(tmp_path: Path) -> None:
    file = tmp_path / "repld.toml"
    file.write_bytes(CLEAN.replace("r0.img", "größe.img").encode("cp1252"))
    with pytest.raises(ConfigInvalid) as refusal:
        load_config(file)
    assert "volumes.r0.backing" in refusal.value.why


@given(st.binary(max_size=40) | st.text('a="[]\n\r#. \0“', max_size=30).map(str.encode))
def test_any_bytes_are_read_or_refused_on_one_printable_line(data: bytes) -> None:
    message = "accepted"
    try:
        text.parse(data)
    except ValueError as refusal:
        message = str(refusal)
    assert message.isprintable()


@pytest.mark.covers("field/decimal-size")
def test_check_says_what_was_rounded_or_left_out(tmp_path: Path, capsys) -> None:
    file = write(tmp_path, CLEAN.replace("10GiB", "10 GB"))
    backups = ["r0.toml~", ".r0.toml.swp", "#r0.toml#", "r0.toml.bak", "r0.toml.dpkg-old"]
    misnamed = ["R1.TOML", "r1.conf", "r1.toml.txt"]
    for name in backups + misnamed:
        write(tmp_path / "conf.d", CLEAN, name)
    assert main(["config", "check", str(file), "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["volumes"][0]["size_bytes"] == 9_999_998_976
    said = "\n".join(result["warnings"])
    assert "9999998976" in said
    assert [name for name in backups + misnamed if name in said] == misnamed


@pytest.mark.covers("field/public-metrics")
def test_public_metrics_permit_nothing_else(tmp_path: Path) -> None:
    public = CLEAN.replace("127.0.0.1:9790", "0.0.0.0").replace("insecure", "metrics_public")
    [line] = problems(tmp_path, public)
    assert line.startswith("peers.beta.address: ")
    assert load(tmp_path, public.replace("fd00::2", "::1")).node.insecure is False


@pytest.mark.parametrize(("backing_bytes", "exit_status"), [(None, 8), (4096, 8), (8 << 20, 0)])
def test_volume_without_a_size_needs_its_backing(
    tmp_path: Path, backing_bytes, exit_status
) -> None:
    file = write(tmp_path, CLEAN.replace('size = "10GiB"\n', ""))
    assert load_config(file).volumes["r0"].size_bytes == 0
    if backing_bytes is not None:
        (tmp_path / "r0.img").write_bytes(bytes(backing_bytes))
    assert main(["config", "check", str(file)]) == exit_status
