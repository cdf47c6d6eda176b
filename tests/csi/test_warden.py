"""The warden's rules: in a simulation, and on single objects."""

import inspect
import os
import random
import textwrap
from dataclasses import replace

import pytest

from repl.attach import registry
from repl.attach.host.processes import ProcessId
from repl.attach.registry import Phase, Record
from repl.core.model.holder import HOLDER_CHARACTERS_MAX, Holds
from repl.csi.publishing import Publishing
from repl.csi.warden import main, objects, rules
from repl.messages.fences import fence_of
from tests.csi.warden_world import Violation, World


@pytest.mark.parametrize("count", [15, pytest.param(1000, marks=pytest.mark.slow)])
def test_pods_move_and_no_rule_breaks_under_random_faults(count):
    assert sum(World(seed).play().removed for seed in range(count)) > count


@pytest.mark.parametrize(
    ("owner", "name", "old", "new", "rule"),
    [
        (rules, "removals", "<= confirmed", "& confirmed", "unfenced pod"),
        (rules, "removals", " - _needed(scene, pods)", "", "attachment in use"),
        (rules, "plan", "pod.why_kept or ", "", "kept pod"),
        (rules, "plan", "each.volumes & needed", "False", "kept pod"),
        (rules, "plan", " or scene.is_fenced(n)", "", "convergence"),
        (rules, "why_halted", "max(1,", "max(2,", "many"),
        (rules, "why_halted", "max(1,", "max(0,", "convergence"),
        (rules.Scene, "is_lost", "not node.is_up", "True", "living node"),
        (rules.Scene, "is_lost", "not node.is_ready", "True", "living node"),
        (rules.Scene, "why_waiting", "self.volumes[name].is_paused", "False", "paused"),
        (Holds, "after_fence", "meant not in self.current", "False", "newer hold"),
        (Holds, "after_fence", "fence_of(meant.node)", "''", "old attachment"),
        (Publishing, "controller_publish_volume", "fence_of(node)", "''", "old attachment"),
        (Publishing, "controller_unpublish_volume", "fence_of(node)", "''", "convergence"),
    ],
)
def test_the_checker_finds_a_deliberate_bug(monkeypatch, owner, name, old, new, rule):
    function, made = getattr(owner, name), {}
    source = "from __future__ import annotations\n" + textwrap.dedent(inspect.getsource(function))
    exec(source.replace(old, new), function.__globals__, made)
    monkeypatch.setattr(owner, name, made[name])
    with pytest.raises(Violation, match=rule):
        list(map(World.play, map(World, range(500))))


def test_no_order_of_drains_lets_the_last_current_replica_go():
    dice, nodes, leaving = random.Random(1), "abcd", set()
    for _ in range(2000):
        current = {name: set(dice.sample(nodes, dice.choice((1, 2, 2, 2)))) for name in "xyz"}
        cordoned = set(dice.sample(nodes, dice.randrange(5)))
        before, (leaving, waiting) = leaving, rules.drains([*current.items()], cordoned, leaving)
        assert before & cordoned <= leaving <= cordoned
        for node in cordoned:
            is_needed = any(node in each and each <= leaving | {node} for each in current.values())
            assert (node in waiting) == is_needed
            assert node in waiting or node in leaving


@pytest.mark.parametrize(
    ("volume", "waiting"),
    [
        ({"in_sync": True, "is_redundant": True}, ""),
        ({"in_sync": True, "is_redundant": False}, "ab"),
        ({"in_sync": True, "level": "ok"}, ""),
        ({}, "a"),
        ({"primary": None}, "ab"),
        ({"is_creating": True}, ""),
        ({"id": None, "nodes": ["a"]}, ""),
    ],
)
def test_which_drains_a_volume_holds_up(volume, waiting):
    degraded = {"name": "r0", "id": "1", "nodes": ["a", "b"], "primary": "a", "in_sync": False}
    listing = {"volumes": [degraded | {"is_creating": False, "level": "degraded"} | volume]}
    current = objects.current_replicas(listing)
    assert "".join(each for each in "abc" if rules.drains(current, {each}, set())[1]) == waiting


def three_replicas(in_sync, **fields):
    """Return what the drains depend on, for a volume on a, b and c whose primary is a."""
    volume = {
        "name": "r0",
        "id": "1",
        "nodes": list("abc"),
        "primary": "a",
        "is_creating": False,
        "level": "ok" if len(in_sync) == 3 else "degraded",
        "in_sync": len(in_sync) == 3,
        "is_redundant": len(in_sync) > 1,
        "replicas": {"wanted": 3, "in_sync": list(in_sync)},
    }
    return objects.current_replicas({"volumes": [volume | fields]})


@pytest.mark.parametrize("first", "abc")
def test_only_one_node_of_three_replicas_goes_at_a_time(first):
    current = three_replicas("abc")
    assert rules.drains(current, {first}, set()) == ({first}, {})
    leaving, waiting = rules.drains(current, set("abc"), {first})
    assert (leaving, set(waiting)) == ({first}, set("abc") - {first})


@pytest.mark.parametrize(
    ("in_sync", "fields", "waiting"),
    [
        ("ab", {}, "ab"),
        ("a", {}, "a"),
        ("", {}, "a"),
        ("", {"primary": None}, "abc"),
        ("abc", {"is_redundant": False}, "abc"),
    ],
)
def test_no_current_replica_goes_while_one_of_three_is_missing(in_sync, fields, waiting):
    current = three_replicas(in_sync, **fields)
    assert "".join(each for each in "abc" if rules.drains(current, {each}, set())[1]) == waiting


@pytest.mark.parametrize(
    ("owner", "wish", "other", "may_move"),
    [
        ("apps/v1 StatefulSet", None, {"emptyDir": {}}, True),
        ("apps/v1 ReplicaSet", None, {"ephemeral": {}}, True),
        ("apps/v1 StatefulSet", "false", {}, False),
        ("apps/v1 StatefulSet", "No", {}, False),
        ("apps/v1 StatefulSet", "true", {"nfs": {}}, False),
        ("apps/v1 StatefulSet", None, {"persistentVolumeClaim": {"claimName": "foreign"}}, False),
        ("apps/v1 StatefulSet", None, {"persistentVolumeClaim": {"claimName": "former"}}, False),
        ("apps/v1 StatefulSet", None, {"csi": {"readOnly": True}}, True),
        ("apps/v1 StatefulSet", None, {"csi": {}}, False),
        ("apps/v1 DaemonSet", "true", {}, False),
        ("batch/v1 Job", None, {}, False),
        ("batch/v1 Job", "true", {}, True),
        ("", "true", {}, False),
    ],
)
def test_which_pods_may_move(owner, wish, other, may_move):
    def persistent(claim, driver="csi.repl-nbd", phase="Bound"):
        spec = {"csi": {"driver": driver, "volumeHandle": f"{claim}-handle"}}
        spec["claimRef"] = {"namespace": "n", "name": claim}
        return {"metadata": {"name": f"pv-{claim}"}, "spec": spec, "status": {"phase": phase}}

    others = [persistent("foreign", "another"), persistent("former", phase="Released")]
    handles = objects.handles_of([persistent("db"), persistent("p-other"), *others])
    version, _, kind = owner.partition(" ")
    about = {"namespace": "n", "name": "p", "uid": "1", "annotations": {objects.REPLACE_KEY: wish}}
    about["ownerReferences"] = [{"apiVersion": version, "kind": kind, "controller": bool(kind)}]
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "db"}}]
    pod = {"metadata": about, "spec": {"volumes": [*volumes, {"name": "other", **other}]}}
    found = objects.pod_of(pod | {"status": {}}, handles)
    assert "db-handle" in found.volumes and (not found.why_kept) == may_move
    assert objects.pod_of(pod | {"status": {"phase": "Failed"}}, handles) is None


def test_a_new_device_does_not_hide_that_a_pod_has_lost_its_own(tmp_path):
    alive = Record("r0", "fuse", ProcessId.of(os.getpid()), "attach", Phase.ATTACHED, holder=1)
    dead = replace(alive, guardian=replace(alive.guardian, boot_id="another"))
    pods = [rules.Pod(uid, frozenset({"r0"})) for uid in ("old", "new")]
    pods.append(rules.Pod("pending", frozenset({"r0"}), has_started=False))

    def replaced():
        failed, targets = registry.failed_devices(tmp_path), registry.failed_uses(tmp_path)
        node, volumes = rules.Node("a", True, True), {"r0": rules.ServedVolume("1", "a", 1)}
        scene = rules.Scene(node, pods, frozenset(), volumes, failed, "", targets)
        return [each.uid for each in rules.plan(scene).replaced]

    (folder := registry.Folder(tmp_path, "r0")).path.mkdir(parents=True)
    folder.save(dead)
    registry.note_use(tmp_path, "/pods/old/mount", dead)
    assert replaced() == ["old", "new"]
    folder.save(alive)
    for uid in ("old", "new"):
        registry.note_use(tmp_path, f"/pods/{uid}/mount", alive)
    assert replaced() == ["old"]
    registry.forget_use(tmp_path, "/pods/old/mount")
    assert replaced() == []


def test_each_node_has_its_own_fence_that_fits_into_a_hold():
    fences = {fence_of("n" * length) for length in range(1, 64)}
    assert len(fences) == 63 and max(map(len, fences)) <= HOLDER_CHARACTERS_MAX


def test_the_warden_refuses_to_start_outside_a_pod(monkeypatch, tmp_path):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert main.main(["--socket", str(tmp_path / "repld.sock")]) == 2
