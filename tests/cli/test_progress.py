"""What a long command shows of its progress, in a pipe and on a terminal."""

import pytest

from repl.cli.output import Session
from repl.cli.progress_line import ProgressLine
from repl.cli.terminal import Terminal
from tests.cli.commands.test_role import at_a_terminal


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch):
    monkeypatch.setattr("repl.cli.progress_line.PLAIN_INTERVAL_S", 0.0)
    monkeypatch.setattr("repl.cli.terminal.QUIET_S", 0.0)
    monkeypatch.setenv("COLUMNS", "80")


def show(*steps):
    with ProgressLine(plain=True) as line:
        for text, percent in steps:
            line.show("db", text, percent)


def test_pipe_gets_no_line_twice(capsys):
    show(*[(text, None) for text in "aabab"])
    assert capsys.readouterr().err.splitlines() == ["db  a", "db  b"]


def test_terminal_is_redrawn_only_for_a_change(monkeypatch):
    screen = at_a_terminal(monkeypatch, "")
    show(*[(text, None) for text in "aab"])
    assert screen.getvalue().split("\r") == ["", "db  a", "db  b", "     ", ""]


@pytest.mark.parametrize(("cells", "has_bar"), [(20, True), (70, False)])
def test_bar_is_drawn_only_if_the_words_still_fit(monkeypatch, cells, has_bar):
    screen = at_a_terminal(monkeypatch, "")
    show(("x" * cells, 50))
    drawn = screen.getvalue().split("\r")[1]
    assert drawn.endswith("x" * cells)
    assert (len(drawn) > len("db  ") + cells) == has_bar


def test_amount_has_a_percentage_once_its_total_is_known(capsys):
    with Terminal(Session(None, False)).running("db") as progress:
        progress(0, 0)
        progress(1 << 20, 4 << 20)
    assert capsys.readouterr().err == "db  25 %   1 MiB of 4 MiB\n"
