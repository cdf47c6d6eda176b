"""`replctl explain`, and the completeness of the tables behind it."""

from __future__ import annotations

import ast
import json
import re

import pytest

from repl.api import codes
from repl.cli.main import main
from repl.config import key_index
from repl.messages.wording import NOTHING
from repl.messages.wording.subjects import CODES
from repl.reference import pages as reference
from tests.support.daemon import ROOT

KNOWN = {use.code for use in codes.all_uses()}


def test_every_code_has_a_meaning_and_a_remedy() -> None:
    lacking = [use.code for use in codes.all_uses() if not (use.meaning and use.remedy)]
    assert not lacking, "add them to a module of repl/messages/wording"


def test_every_declared_code_has_a_use() -> None:
    assert CODES.keys() == KNOWN


def test_every_code_that_the_source_puts_into_a_status_is_known() -> None:
    found = set()
    for path in (ROOT / "repl").rglob("*.py"):
        text = path.read_text()
        found.update(re.findall(r'problem_status\(\s*"(\w+)"', text))
        for node in ast.walk(ast.parse(text)) if '"code":' in text else ():
            pairs = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
            found |= {
                value.value
                for key, value in pairs
                if getattr(key, "value", None) == "code" and isinstance(value, ast.Constant)
            }
    assert "EXPORT_DIFFERS" in found
    assert found - {""} <= KNOWN


def test_reference_and_command_give_the_same_texts(capsys: pytest.CaptureFixture[str]) -> None:
    def rows(page: str, code: str) -> list[list[str]]:
        text = (reference.PAGES / page).read_text()
        found = re.findall(rf"\n\| `{code}` \| (.*) \|", text)
        return [[cell.replace("\\|", "|") for cell in row.split(" | ")] for row in found]

    assert main(["explain", "--json"]) == 0
    for entry in json.loads(capsys.readouterr().out)["codes"]:
        for use in entry["uses"]:
            [[meaning, *rest]] = rows(reference._CODE_PAGES[use["kind"]], entry["code"])
            remedy = rest[0] if rest else NOTHING
            if link := re.fullmatch(r"See \w+ \[`(\w+)`\]\((.*)\)\.", remedy):
                [[_, remedy]] = rows(link[2], link[1])
            assert (meaning, remedy) == (use["meaning"], entry["remedy"])


@pytest.mark.parametrize("typed", ["DISK_FAILED", "disk-failed", "[DISK_FAILED]"])
def test_code_is_explained_without_a_daemon(tmp_path, capsys, typed: str) -> None:
    assert main(["explain", typed, "--socket", str(tmp_path / "none")]) == 0
    out = capsys.readouterr().out
    assert [line.split()[0] for line in out.splitlines()] == [
        "DISK_FAILED",
        "Error",
        "Event",
        "Remedy",
    ]


@pytest.mark.parametrize(("typed", "advice"), [("DISK_FAILD", " DISK_FAILED"), ("\x1b", "")])
def test_unknown_code_names_the_nearest(capsys, typed: str, advice: str) -> None:
    assert main(["explain", typed, "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["next"].endswith(f"explain{advice}")


def explained(capsys, typed: str) -> list[dict]:
    assert main(["explain", typed, "--json"]) == 0
    return json.loads(capsys.readouterr().out)["keys"]


def test_every_key_is_explained_as_in_the_reference(capsys) -> None:
    page = key_index.without_links((reference.PAGES / "configuration.md").read_text())
    for each in key_index.all_keys():
        [found] = explained(capsys, each.name)
        assert found["path"] == each.path
        if not each.is_table:
            cells = (f"`{each.key.name}`", found["form"], found["default"], found["meaning"])
            assert f"| {' | '.join(cells)} |" in page


@pytest.mark.parametrize(
    ("typed", "keys"),
    [
        ("cache=writeback", ["cache"]),
        ("volumes.db.cache", ["cache"]),
        ("peer-timeout-s", ["timeouts.peer_timeout_s"]),
        ("snapshots.hourly", ["snapshots"]),
        ("listen", ["node.listen", "nbd.listen"]),
        ("volumes", ["volumes.NAME"]),
    ],
)
def test_a_key_may_be_typed_in_several_ways(capsys, typed: str, keys: list[str]) -> None:
    assert [each["key"] for each in explained(capsys, typed)] == keys


def test_a_key_is_explained_in_lines(capsys) -> None:
    assert main(["explain", "cache"]) == 0
    labels = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    assert labels == ["cache", "Meaning", "Value", "Default", "Changes", "Set"]


@pytest.mark.parametrize(("typed", "nearest"), [("cahce", "cache"), ("disk_faild", "DISK_FAILED")])
def test_unknown_word_names_the_nearest_key_or_code(capsys, typed: str, nearest: str) -> None:
    assert main(["explain", typed, "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["next"] == f"replctl explain {nearest}"
