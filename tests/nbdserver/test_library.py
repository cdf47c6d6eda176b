"""`nbdserver` as a library: its exports, the released interface, and the order of its imports."""

import ast
import functools
import importlib
import json
import os
import subprocess
import sys

import pytest

import nbdserver
from tests.nbdserver import released_api
from tests.nbdserver.serving import ROOT
from tests.support.released import released_tree


def python(*arguments, tree=ROOT):
    """Run Python with the packages of `tree`, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(tree)}
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=tree, env=environment, text=True)


@pytest.fixture(scope="module")
def released():
    found = json.loads(python("-P", released_api.__file__, tree=released_tree()))
    # This parameter is newer than the release, so its absence shows that the right tree was read.
    assert "dual_stack" not in [name for name, *_ in found["server.Server.listen_tcp"]]
    assert {"connection.Connection.reply", "admission.TlsMode.OFF"} <= set(found)
    return found


def resolve(path):
    module, *names = path.split(".")
    return functools.reduce(getattr, names, importlib.import_module(f"nbdserver.{module}"))


def test_every_released_name_still_exists(released):
    missing = []
    for path in released:
        try:
            resolve(path)
        except AttributeError:
            missing.append(path)
    assert not missing


def test_every_released_call_is_still_valid(released):
    for path, old in released.items():
        if old is not None:
            new = released_api.parameters(resolve(path))
            assert new is not None, path
            assert new[: len(old)] == old, path
            assert not any(required for *_, required in new[len(old) :]), path


def test_every_exported_name_is_the_object_that_type_checkers_see():
    tree = ast.parse((ROOT / "nbdserver" / "__init__.py").read_text())
    declared = {
        alias.name: node.module
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.module.startswith("nbdserver.")
        for alias in node.names
    }
    assert sorted(declared) == sorted(nbdserver.__all__)
    assert set(declared) <= set(dir(nbdserver))
    for name, module in declared.items():
        assert getattr(nbdserver, name) is getattr(importlib.import_module(module), name)


def test_unknown_name_is_an_attribute_error():
    assert not hasattr(nbdserver, "Sever")


def test_protocol_and_limits_load_neither_asyncio_nor_the_server():
    loaded = python("-c", "import sys, nbdserver.protocol, nbdserver.limits; print(*sys.modules)")
    assert not {"asyncio", "ssl", "nbdserver.server", "nbdserver.connection"} & set(loaded.split())
