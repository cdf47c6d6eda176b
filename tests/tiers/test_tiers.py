"""No test falls between the tiers, the parts, or an interrupted run and its continuation."""

import os
import subprocess
import sys

import pytest

from tests.tiers import durations, rules

SAMPLE = """
import os, pathlib, pytest

@pytest.fixture
def resource(name):
    yield
    assert name != "teardown" or os.path.exists("fixed")

@pytest.mark.parametrize("name", ["good", "bad", "teardown", "skipped", "interrupted", "later"])
def test_it(name, resource):
    with open("ran", "a") as ran:
        print(name, file=ran)
    if not os.path.exists("fixed"):
        assert name != "bad"
        if name == "skipped":
            pytest.skip()
        if name == "interrupted":
            raise KeyboardInterrupt
"""
EVERY_TEST = ["bad", "good", "interrupted", "later", "skipped", "teardown"]


@pytest.fixture
def run(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)

    def run(*options):
        (tmp_path / "ran").write_text("")
        command = [sys.executable, "-m", "pytest", "-p", "tests.tiers.plugin", *options]
        environment = os.environ | {"PYTHONPATH": str(durations.TESTS.parent)}
        done = subprocess.run(command, cwd=tmp_path, env=environment, check=False)
        return done.returncode, sorted((tmp_path / "ran").read_text().split())

    return run


def test_resumed_run_has_what_did_not_pass(run, tmp_path):
    assert run("--journal=j")[0] == pytest.ExitCode.INTERRUPTED
    assert run("--journal=k", "-k", "not teardown")[0] == pytest.ExitCode.INTERRUPTED
    (tmp_path / "fixed").touch()
    assert run("--journal=k") == (0, [each for each in EVERY_TEST if each != "good"])
    assert run("--journal=j", "-n2") == (
        0,
        EVERY_TEST,
    )  # a failed teardown counts for its whole file
    assert run("--journal=j") == (0, [])


def test_parts_together_run_each_test_once(run, tmp_path):
    (tmp_path / "fixed").touch()
    first, second = (run(f"--part={number}/2")[1] for number in (1, 2))
    assert first and second and sorted(first + second) == EVERY_TEST


def test_parts_are_balanced_and_keep_a_shared_machine_together():
    one, other = (f"{rules.UNDIVIDED[0]}::test_{name}" for name in "ab")
    recorded_s = {one: 5, other: 5, "long": 9, "x": 3, "y": 3, "z": 3}
    parts = rules.divide(recorded_s, recorded_s, 2)
    assert parts == {one: 1, other: 1, "long": 1, "x": 2, "y": 2, "z": 2}


def test_a_test_that_comes_or_goes_moves_no_other_into_another_part():
    recorded_s, names = {"a": 9, "b": 5, "c": 3}, [*"abcdefgh"]
    before, after = (rules.divide(each, recorded_s, 3) for each in (names, [*names[1:], "0"]))
    assert all(after[name] == before[name] for name in names[1:])


ROTATING_SAMPLE = """
import pytest

@pytest.mark.slow
@pytest.mark.parametrize("name", range({count}))
def {function}(name):
    with open("ran", "a") as ran:
        print(name, file=ran)
"""
ROTATING_COUNT = 10 * rules.SLICES


@pytest.fixture
def rotating(tmp_path):
    """Add rotating tests to the sample, and return the names that each slice should run."""
    path, _, function = rules.ROTATING[0].partition("::")
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text(ROTATING_SAMPLE.format(count=ROTATING_COUNT, function=function))
    names = {f"{rules.ROTATING[0]}[{number}]": str(number) for number in range(ROTATING_COUNT)}
    slices = rules.slices(names, durations.recorded())
    return lambda number: sorted(names[name] for name in names if slices[name] == number)


def test_all_workers_run_the_slice_of_the_commit_and_it_is_printed(run, rotating, tmp_path, capfd):
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "Begin"], check=True)
    number = rules.slice_of_commit(subprocess.check_output([*git, "rev-parse", "HEAD"], text=True))
    assert run("-m", "tier_ci", "-n2") == (0, rotating(number))
    assert f"SLICE={number}\n" in capfd.readouterr().out


def test_a_slice_that_is_chosen_by_hand_stays_in_the_later_tier(run, rotating):
    assert run("-m", "tier_ci and tier_all", "--slice=2") == (0, rotating(2))


def test_some_commit_runs_each_rotating_test(rotating):
    numbers = {rules.slice_of_commit(f"{commit:040x}") for commit in range(rules.SLICES)}
    assert sum(len(rotating(number)) for number in numbers) == ROTATING_COUNT


@pytest.mark.parametrize("name", [*rules.SMOKE, "core/test_new.py::test_it"])
def test_the_file_of_a_quick_test_is_imported(name):
    assert rules.may_have_quick_tests(name.partition("::")[0])


def test_a_file_without_quick_tests_is_imported_only_for_later_tiers(run, tmp_path):
    (tmp_path / "fixed").touch()
    (tmp_path / "e2e").mkdir()
    (tmp_path / "e2e/test_broken.py").write_text("raise ImportError")
    assert run("-m", "tier_quick") == (0, EVERY_TEST)
    assert run("-m", "tier_ci")[0] == pytest.ExitCode.INTERRUPTED


def test_rules_name_only_tests_that_exist():
    names = (*rules.SMOKE, *rules.NEVER_QUICK, *rules.GUARDS, *rules.FOR_RELEASE, *rules.CLUSTERS)
    names += (*rules.NO_GUARDS, *rules.UNDIVIDED, *rules.ROTATING)
    assert [name for name in names if not durations.exists(name)] == []
