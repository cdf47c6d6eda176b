"""The wording of `replctl list`."""

from types import SimpleNamespace

import pytest

from repl.api.schema import ClusterStatus, conform
from repl.health import cluster_view
from tests.health.outages import (
    HOSTS,
    NOW_S,
    PROBLEM,
    Scene,
    blocked,
    in_sync,
    voter,
    without_alpha,
)


@pytest.fixture(autouse=True)
def _today(monkeypatch):
    monkeypatch.setattr("repl.health.remarks.time", SimpleNamespace(time=lambda: NOW_S))
    monkeypatch.setattr("repl.health.health.time", SimpleNamespace(time=lambda: NOW_S))


@pytest.fixture
def prose(daemon, replctl):
    """Return a function that gives the lines of `list` apart from its tables."""

    def run(scene, *arguments):
        daemon.on("GET", "/v1/cluster", (200, scene.reply()))
        paragraphs = replctl("list", *arguments).out.split("\n\n")
        texts = [each for each in paragraphs if not each.startswith(("NODE ", "VOLUME "))]
        return "\n".join(texts).splitlines()

    return run


def test_machine_that_is_off_is_told_once(prose):
    assert prose(Scene(without_alpha("db"), without_alpha("web"), off=["alpha"])) == [
        "DEGRADED  alpha is down since 09:06; 2 volumes have one copy.",
        "Next  start alpha; if it runs, on alpha:  systemctl status repld repl-voter   "
        "if it is lost, replace it:  replctl cluster replace alpha --dir DIR   "
        "or go on without it (this loses what only alpha has):  replctl node remove alpha",
    ]


def test_machine_that_may_be_rebooting_is_not_given_up(prose, monkeypatch):
    monkeypatch.setattr("repl.health.health.time", SimpleNamespace(time=lambda: NOW_S - 300))
    assert "node remove" not in " ".join(prose(Scene(without_alpha("db"), off=["alpha"])))


def test_witness_that_is_off_is_told_once(prose):
    assert prose(Scene(in_sync("db") | blocked("VOTER_DOWN"), off=["witness"])) == [
        "DEGRADED  witness cannot vote; 1 volume cannot fail over.",
        "Why   Connection refused",
        "Next  on witness:  systemctl status repl-voter",
    ]


def test_other_cause_follows_the_tables(prose):
    failing = without_alpha("db", backup={"failure": PROBLEM})
    lines = prose(Scene(failing, without_alpha("web"), off=["alpha"]))
    assert lines[0].endswith("2 volumes have one copy. db also needs attention.")
    assert lines[2:] == ["db: the cause", "Next  on beta, the step"]


def test_step_of_one_volume_names_the_machine_of_each_command(prose):
    lines = prose(Scene(without_alpha("db"), off=["alpha"]), "db")
    assert "Next  start repld on alpha; if it runs, on beta:  replctl events db" in lines


def test_messages_that_are_left_out_are_counted(prose):
    failures = [{"failure": PROBLEM | {"why": f"cause {number}"}} for number in range(11)]
    scene = Scene(*(in_sync(f"v{n}", backup=each) for n, each in enumerate(failures)))
    assert prose(scene)[-1] == "and 1 more message:  replctl list --all"
    assert sum(line.startswith("Next") for line in prose(scene, "--all")) == 11


@pytest.mark.parametrize(
    ("failing", "total", "words"),
    [
        (0, 1, "1 volume is healthy."),
        (1, 1, "1 volume needs attention."),
        (1, 2, "1 of 2 volumes needs attention."),
        (2, 2, "2 of 2 volumes need attention."),
    ],
)
def test_volumes_are_counted_grammatically(failing, total, words):
    volumes = [in_sync(f"v{number}") for number in range(total)]
    for each in volumes[:failing]:
        each["backup"] = {"failure": PROBLEM}
    assert cluster_view.sentence(Scene(*volumes).cluster()) == f"2 nodes are up. {words}"


def test_voter_that_has_never_started_is_called_neither_down_nor_a_witness():
    unnamed = voter("beta", False) | {"name": ""}
    assert cluster_view.witness_row(unnamed)[:2] == (HOSTS["beta"], "unknown")


def test_voters_without_names_are_matched_to_their_nodes_by_address():
    scene = Scene()
    scene.voters = [voter(name, False) | {"name": ""} for name in ("alpha", "beta", "witness")]
    cluster = conform(ClusterStatus, scene.reply() | {"stale": "no majority"})
    assert cluster_view.witnesses(cluster) == cluster["voters"][2:]
