"""The stand-in for `systemctl show` answers the questions that the product asks."""

import os

import pytest

from tests.e2e import stand_ins


@pytest.fixture
def show(tmp_path, monkeypatch, capsys):
    """`systemctl show` on a machine where repld runs, and repl-voter has failed."""
    for name in ("UNITS", "PACKAGED", "STATE"):
        (tmp_path / name).mkdir()
        monkeypatch.setattr(stand_ins, name, tmp_path / name)
    (stand_ins.UNITS / "repld.service").touch()
    (stand_ins.STATE / "repld.service").write_text(str(os.getpid()))
    (stand_ins.STATE / "repld.service.lock").touch()
    (stand_ins.STATE / "repl-voter.service").write_text("0")

    def run(*arguments):
        stand_ins.systemctl("show", *arguments)
        return capsys.readouterr().out

    return run


def test_patterns_give_a_paragraph_for_each_unit_that_was_started(show):
    shown = show("--property=Id,ActiveState,NRestarts", "repl*.service", "repl*.timer")
    assert shown.split("\n\n") == [
        "Id=repl-voter.service\nActiveState=failed",
        "Id=repld.service\nActiveState=active\n",
    ]


@pytest.mark.parametrize(("unit", "state"), [("repld", "loaded"), ("other.service", "not-found")])
def test_a_value_is_printed_without_its_name(show, unit, state):
    assert show("--property=LoadState", "--value", "--", unit) == f"{state}\n"
