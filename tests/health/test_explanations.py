"""Which lines explain a volume, and which of them are told once for several volumes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.api.status import read_volume
from repl.health import explanations
from repl.health.remarks import ago, moment
from tests.cli import recorded

NOW_S = 1_790_000_100.0
PROBLEM = {"code": "LINK_FLAPPING", "why": "W", "next": "N"}


def explain(*volumes):
    return explanations.of_volumes([read_volume(each) for each in volumes], NOW_S)


def told(name, why, next_step=""):
    """Return a healthy volume about which the daemon says this, so that nothing is added."""
    return recorded.volume(name, why=why, next=next_step)


def lost(name, ago_s):
    volume = recorded.alone(name) | {"why": "W"}
    volume["peers"][0]["contact_lost_time_s"] = NOW_S - ago_s
    return volume


def texts(lines):
    return [text for _label, text in lines]


@pytest.mark.parametrize(
    ("why", "next_step", "lines"),
    [
        ("A. B.", "", [("Why", "A."), ("", "B.")]),
        ("a; b", "c;  d", [("Why", "a."), ("", "b."), ("Next", "c"), ("", "d")]),
        ("", "a:  b   c", [("Next", "a:  b"), ("", "c")]),
        ("a (b; c. d) 1.5", "ls . && e", [("Why", "a (b; c. d) 1.5."), ("Next", "ls . && e")]),
    ],
)
def test_each_sentence_and_each_step_has_a_line(why, next_step, lines):
    assert explain(told("r0", why, next_step)) == ({}, {"r0": lines})


@pytest.mark.parametrize(
    ("volumes", "shared", "own"),
    [
        ([("x", "A", "N"), ("y", "A", "N")], [["A.", "N"]], [[], []]),
        ([("x", "A", "N x"), ("y", "A", "N y")], [["A.", "N VOL"]], [[], []]),
        ([("x", "A 3.4 s"), ("y", "A 4 s")], [["A 3.4 s."]], [[], []]),
        ([("x", "A 4 KiB"), ("y", "A 8 KiB")], [], [["A 4 KiB."], ["A 8 KiB."]]),
        ([("x", "A", "N"), ("y", "A. B", "M")], [["A."]], [["N"], ["B.", "M"]]),
        ([("x", "B. A"), ("y", "A")], [["A."]], [["B."], []]),
        ([("x", "A", "N"), ("y", "B", "N")], [], [["A.", "N"], ["B.", "N"]]),
        ([("w", "A"), ("x", "B"), ("y", "A"), ("z", "B")], [["A."], ["B."]], [[]] * 4),
        # Only the first steps are shared, because a step may depend on those before it.
        ([("x", "A", "N; O; P x"), ("y", "A", "N; O")], [["A.", "N", "O"]], [["P x"], []]),
        ([("x", "A", "M; O"), ("y", "A", "N; O")], [["A."]], [["M", "O"], ["N", "O"]]),
        # A name that is also a word of the text must not turn that word into VOL.
        ([("it", "A", "N it it"), ("y", "A", "N it y")], [["A."]], [["N it it"], ["N it y"]]),
    ],
)
def test_only_what_reads_the_same_is_told_once(volumes, shared, own):
    found = explain(*(told(*each) for each in volumes))
    assert [texts(paragraph[1:]) for paragraph in found.shared.values()] == shared
    assert [texts(lines) for lines in found.own.values()] == own


def test_a_line_for_some_of_the_volumes_names_them():
    found = explain(told("x1", "A", "N"), told("x2", "A", "M"), told("x3", "A", "N"))
    ((header, _why, step),) = map(texts, found.shared.values())
    assert [name in header for name in found.own] == [True, True, True]
    assert [name in step for name in found.own] == [True, False, True]
    assert found.own["x2"] == [("Next", "M")]


def test_steps_for_all_volumes_come_before_those_for_some():
    steps = {"x1": "N; O; P x1", "x2": "N", "x3": "N; O; P x3"}
    found = explain(*(told(name, "A", step) for name, step in steps.items()))
    ((_header, _why, for_all, for_some, last),) = map(texts, found.shared.values())
    assert (for_all, last) == ("N", "P VOL")
    assert [word in for_some for word in (*steps, "VOL")] == [True, False, True, True]
    assert not any(found.own.values())


@pytest.mark.parametrize(("ago_s", "own_lines"), [(7, 0), (3600, 1)])
def test_times_are_told_once_only_if_they_are_close(ago_s, own_lines):
    found = explain(lost("x", 5), lost("y", ago_s))
    assert [len(lines) for lines in found.own.values()] == [own_lines] * 2


@pytest.mark.parametrize(
    "volume",
    [
        recorded.secondary("r0"),
        recorded.secondary("r0", peers=[recorded.peer()], resume_pending=True),
        recorded.volume(resync_order={"rate_limit_bytes_per_s": 1000}),
        recorded.volume(disk_io={"cache": "direct", "engine": "aio", "fallback": ""}),
    ],
)
def test_nothing_is_remarked_that_has_no_effect(volume):
    assert explain(volume).own == {"r0": []}


@pytest.mark.parametrize(
    "peer",
    [
        recorded.peer(slow_s=3.1),
        recorded.peer(connection_state="disconnected", link_problem=PROBLEM, last_failure="W"),
        recorded.resyncing()["peers"][0] | {"last_away": {"from_s": NOW_S, "to_s": NOW_S - 50}},
    ],
)
def test_nothing_is_added_that_the_daemon_has_told_or_that_cannot_be(peer):
    volume = told("r0", "W", "N") | {"peers": [peer]}
    assert explain(volume).own["r0"] == [("Why", "W."), ("Next", "N")]


def test_cut_off_secondary_is_told_what_its_promotion_needs():
    volume = recorded.cut_off()
    assert explain(volume).own["r0"][-1] == ("Next", volume["promotable"]["next"])


@pytest.mark.parametrize("make", [recorded.volume, recorded.secondary])
def test_little_space_is_not_answered_with_the_advice_for_a_promotion(make):
    volume = make("r0", promotable={"next": "N"}, space={"free_bytes": 1 << 20, "low": True})
    assert dict(explain(volume).own["r0"])["Next"] != "N"


def test_silent_worker_is_explained_once_and_its_advice_does_not_lead_back_to_the_status():
    volume = recorded.closed(code="WORKER_SILENT")
    volume["problem"] |= {"why": "", "next": "replctl status r0"}
    lines = dict(explain(volume | {"why": volume["problem"]["what"]}).own["r0"])
    assert list(lines) == ["What", "Next"] and "replctl status" not in lines["Next"]


@given(st.one_of(st.none(), st.floats(0, 1e300)), st.floats(0, 4e9))
def test_no_time_of_a_daemon_breaks_the_words(time_s, now_s):
    text = moment(time_s, now_s)
    assert text is None or text.isprintable()
    if time_s is not None:
        assert ago(time_s, now_s)
