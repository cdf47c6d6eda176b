"""What `replctl splitbrain` prints of the two histories."""

from __future__ import annotations

import pytest

from tests.cli import recorded
from tests.cli.commands.test_role import at_a_terminal
from tests.cli.commands.test_splitbrain import KEEP_ALPHA, serve
from tests.cli.conftest import Operator
from tests.cli.fake_daemon import FakeDaemon


def test_show_names_the_fork_both_histories_and_the_choices(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    serve(daemon, recorded.split_brain_shown())
    result = replctl("splitbrain", "show", "r0")
    assert result.exit_status == 0
    lines = result.out.splitlines()
    assert lines[0].startswith("r0 is in a split-brain: alpha and beta ")
    assert "generation 2 " in lines[1] and "(promoted, 2026-09-" in lines[1]
    [alpha] = [line for line in lines if line.startswith("alpha")]
    assert alpha == ("alpha   primary, up-to-date, 1 client (10.0.0.9:4711); changed 8 KiB at most")
    assert (
        "continued degraded: manual: beta did not answer  (generation 3, acknowledged writes)"
        in (result.out)
    )
    assert "promoted with --lose-data  (generation 4, acknowledged no write)" in result.out
    assert "Differ  at most 12 KiB of 40 GiB: the blocks that either side changed" in result.out
    assert lines[-2].startswith("Next    replctl splitbrain resolve r0 --keep alpha   or ")
    assert lines[-1].endswith("replctl demote r0")


def test_show_says_when_nobody_knows_where_the_replicas_differ(
    daemon: FakeDaemon, replctl: Operator
) -> None:
    found = recorded.split_brain_shown(differing_known_from_maps=False)
    found["sides"][1]["changed_bytes_at_most"] = None
    serve(daemon, found)
    out = replctl("splitbrain", "show", "r0").out
    assert "all 40 GiB are compared by digest" in out
    assert "changed blocks are unknown" in out


def test_show_says_what_was_chosen_already(daemon: FakeDaemon, replctl: Operator) -> None:
    found = recorded.split_brain_shown(next="nothing to do")
    found["sides"][0]["kept"] = found["sides"][1]["agreed"] = True
    found["sides"][1]["generations_left_out"] = 7
    serve(daemon, found)
    lines = replctl("splitbrain", "show", "r0").out.splitlines()
    assert any("to be kept" in line for line in lines)
    assert any("agreed to discard" in line for line in lines)
    assert "        and 7 between them" in lines
    assert lines[-1] == "Next    nothing to do"


def test_time_that_cannot_be_is_called_unknown(daemon: FakeDaemon, replctl: Operator) -> None:
    found = recorded.split_brain_shown()
    found["sides"][0]["generations"][0]["made_at_s"] = 1e300
    serve(daemon, found)
    assert "at an unknown time" in replctl("splitbrain", "show", "r0").out


def test_volume_that_is_well_is_called_so(daemon: FakeDaemon, replctl: Operator) -> None:
    serve(daemon, recorded.not_split_shown())
    assert replctl("splitbrain", "show", "r0").out.splitlines() == [
        "r0 is not in a split-brain: both replicas hold the same writes (beta).",
        "Next    replctl status r0",
    ]
    assert replctl(*KEEP_ALPHA).err.splitlines() == [
        "r0 is not in a split-brain.  [NOT_SPLIT]",
        "Why   both replicas hold the same writes (beta)",
        "Next  replctl status r0",
    ]


def test_question_says_what_the_choice_discards(
    daemon: FakeDaemon, replctl: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve(daemon, recorded.split_brain_shown())
    screen = at_a_terminal(monkeypatch, "no\n")
    replctl(*KEEP_ALPHA)
    assert "promoted with --lose-data" in screen.getvalue()
    assert "You keep alpha: what only beta has of r0" in screen.getvalue()
