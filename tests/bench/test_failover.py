"""The failover benchmark: how it judges its samples, and one real sample of each table."""

import json
import time

import pytest
from click.testing import CliRunner

from bench import __main__ as commands
from bench import machine
from bench.failover import (
    cluster,
    crashes,
    lease_cost,
    pacemaker,
    plan,
    saturation,
    targets,
    three_replicas,
)
from bench.failover.clients import Writer
from bench.scale.measuring import Measuring, Planned
from bench.scale.tables import Point
from tests.bench.runs import scale_run_of
from tests.support.daemon import Node

LEASE = plan.DEFAULT_LEASE
SHORT_CUT = plan.cut_label(0.5, of_leader=True)


def test_every_target_names_a_line_of_the_plan():
    lines = {(each.key, label) for each in plan.plan(1) for label in each.lines}
    assert {(bound.key, bound.label) for bound in targets.BOUNDS} == lines


@pytest.mark.parametrize(
    ("key", "label", "figures", "reached"),
    [
        ("cut", SHORT_CUT, {"s": (1.1, 1.5, 1.2)}, [True]),
        ("cut", SHORT_CUT, {"s": (1.1, 1.6, 1.2)}, [False]),
        ("cut", SHORT_CUT, {}, [False]),
        ("lease", LEASE, {"IOPS_lost_%": (-2, 1, 9)}, [True]),
        ("lease", LEASE, {"IOPS_lost_%": (-2, 4, 9)}, [False]),
        *(
            (
                "saturated",
                LEASE,
                {"duration_s": (seconds,), "handovers": (0,), "replicas_dropped": (left,)},
                reached,
            )
            for seconds, left, reached in [
                (600, 0, [True, True]),
                (600, 1, [True, False]),
                (60, 0, [False, False]),
            ]
        ),
    ],
)
def test_a_target_is_reached_only_by_a_whole_run_that_keeps_it(key, label, figures, reached):
    _head, _rule, *rows = targets.markdown(
        scale_run_of(Point(label=label, figures=figures), key=key)
    )
    assert [row.endswith("| yes |") for row in rows] == reached


def test_handovers_are_counted_and_a_drop_that_both_nodes_report_counts_once():
    changes = [("a", []), ("b", ["beta"]), ("b", ["beta"]), ("c", ["alpha"])]
    events = [
        *({"code": "SET_CHANGED", "fields": {"generation_id": g, "left": it}} for g, it in changes),
        *({"code": code, "fields": {}} for code in ("PEER_SLOW", "PROMOTED")),
    ]
    assert saturation.decisions(events) == {"handovers": 1, "replicas_dropped": 2}


def test_a_writer_notes_the_times_of_its_acknowledgements(tmp_path, monkeypatch):
    writer = Writer(Node("alpha", tmp_path), part=0)
    with monkeypatch.context() as patch:
        for now_s in (10.0, 10.5, 13.5, 14.0):
            patch.setattr(time, "monotonic", lambda now_s=now_s: now_s)
            writer.acknowledge(writer.begin(0))
    assert (writer.first_s, writer.last_s, writer.longest_pause_s) == (10, 14, 3)


def test_a_long_table_is_sampled_in_the_first_repetition_only(tmp_path):
    lines = {"line": lambda folder: {"s": 1.0}}
    planned = [Planned(str(once), "T", "what", "How.", lines, once) for once in (False, True)]
    measuring = Measuring(lambda text: None)
    for repetition in range(3):
        measured = measuring.repeat(tmp_path, planned, repetition)
    assert [len(table.points[0].figures["s"]) for table in measured] == [3, 1]


def test_a_user_who_is_not_root_is_told_before_anything_starts(monkeypatch):
    monkeypatch.setattr(cluster.os, "geteuid", lambda: 1000)
    result = CliRunner().invoke(commands.main, ["failover"])
    assert result.exit_code == 2
    assert "root" in result.output


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("key", [each.key for each in plan.plan(1)])
def test_every_table_is_measured_on_a_real_cluster(key, tmp_path, monkeypatch):
    monkeypatch.setattr(commands, "prepare", lambda: None)
    monkeypatch.setattr(machine, "LOOK_S", 0.1)
    monkeypatch.setattr(saturation, "FILE_BYTES", 8 << 20)
    monkeypatch.setattr(lease_cost, "SAMPLE_S", 2)
    monkeypatch.setattr(lease_cost, "WATCH_SAMPLE_S", 2)
    monkeypatch.setattr(pacemaker, "MONITORED_S", 2)
    monkeypatch.setattr(three_replicas, "LOADED_BYTES", 16 << 20)
    monkeypatch.setattr(three_replicas, "LOAD_S", (0.5, 1.0))
    for name, value in {"SIZE_BYTES": 1 << 30, "COLD_BYTES": 16 << 20, "WRITES": 1000}.items():
        monkeypatch.setattr(crashes, name, value)
    path = tmp_path / "failover.json"
    options = [f"--only={key}", "--repetitions=1", "--saturated-seconds=2", f"--output={path}"]
    result = CliRunner().invoke(commands.main, ["failover", *options])
    assert result.exit_code == 0, result.output
    (table,) = json.loads(path.read_text())["tables"]
    measured = {point["label"]: point["figures"] for point in table["points"]}
    for bound in (each for each in targets.BOUNDS if each.key == key):
        assert len(measured[bound.label][bound.figure]) == 1
        assert bound.title in path.with_suffix(".md").read_text()
