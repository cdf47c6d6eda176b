"""Another version of the product is built by its own script, or taken as it is."""

import subprocess

import click
import pytest

from bench import trees
from tests.support.daemon import ROOT


def put_script(root, name, text):
    script = root / name
    script.parent.mkdir(parents=True, exist_ok=True)
    script.write_text(text)
    script.chmod(0o755)


def test_checkout_is_built_in_place(tmp_path):
    put_script(tmp_path, trees.BUILD_SCRIPT, "open('built', 'w')")
    assert trees.built(tmp_path) == tmp_path
    assert (tmp_path / "built").exists()


def test_release_with_mypyc_runs_from_its_compiled_copy(tmp_path):
    put_script(tmp_path, trees.MYPYC_SCRIPT, "#!/bin/sh\nmkdir -p build/compiled\n")
    found = trees.built(tmp_path)
    assert found == tmp_path / "build/compiled"
    assert found.is_dir()


def test_checkout_that_cannot_be_built_is_refused(tmp_path):
    put_script(tmp_path, trees.BUILD_SCRIPT, "raise SystemExit(1)")
    with pytest.raises(click.UsageError, match="could not be built"):
        trees.built(tmp_path)


def test_folder_is_taken_as_it_is(tmp_path):
    put_script(tmp_path, "repl/node/main.py", "")
    put_script(tmp_path, trees.BUILD_SCRIPT, "raise SystemExit(1)")
    with trees.runnable(str(tmp_path)) as root:
        assert root == tmp_path
    assert tmp_path.exists()


def test_checkout_is_another_tree_and_goes_away(tmp_path):
    with trees.checkout("HEAD", tmp_path) as root:
        assert (root / "repl/node/main.py").exists()
        assert root != ROOT
    assert not root.exists()
    listed = subprocess.check_output(["git", "-C", str(ROOT), "worktree", "list"], text=True)
    assert str(root) not in listed


def test_unknown_commit_is_a_usage_error():
    with pytest.raises(click.UsageError, match="no-such-commit"), trees.runnable("no-such-commit"):
        pass
