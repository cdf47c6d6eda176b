"""`replctl explain`, and the completeness of the tables behind it."""

from __future__ import annotations

import ast
import json
import re

import pytest
from click.shell_completion import ShellComplete

from repl.api import codes
from repl.cli.main import cli, main
from repl.messages.wording import NOTHING
from repl.messages.wording.subjects import CODES
from repl.reference import pages as reference
from tests.meta.test_docs import unknown_words
from tests.support.daemon import ROOT

KNOWN = {use.code for use in codes.all_uses()}


def test_the_shell_completes_a_code() -> None:
    offered = ShellComplete(cli, {}, "replctl", "").get_completions(["explain"], "peer_sl")
    assert [item.value for item in offered] == ["PEER_SLOW"]


def test_every_code_has_a_meaning_and_a_remedy() -> None:
    lacking = [use.code for use in codes.all_uses() if not (use.meaning and use.remedy)]
    assert not lacking, "add them to a module of repl/messages/wording"


def test_every_declared_code_has_a_use() -> None:
    assert CODES.keys() == KNOWN


def test_every_code_that_the_source_puts_into_a_status_is_known() -> None:
    found = set()
    for path in (ROOT / "repl").rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if '"code":' in text else ():
            pairs = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
            found |= {
                value.value
                for key, value in pairs
                if getattr(key, "value", None) == "code" and isinstance(value, ast.Constant)
            }
    assert "EXPORT_DIFFERS" in found
    assert found - {""} <= KNOWN


def test_remedies_name_only_commands_that_exist() -> None:
    remedies = " ".join(use.remedy for use in codes.all_uses())
    commands = set(re.findall(r"`replctl ([^`]+)`", remedies))
    assert commands
    assert not [command for command in commands if unknown_words(command.split())]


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
