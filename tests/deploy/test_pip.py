"""pip installs a working product from a checkout, a wheel and a git URL, on old and new Pythons.

The installation from a git URL is made without the C modules.

The newest Python also runs a whole cluster, with conda-forge's etcd if the set-up has fetched it.
"""

import glob
import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from repl import __version__
from tests.support import etcd, libnbd
from tests.support.daemon import MIB, ROOT, Node, VolumeSpec
from tests.support.nodes import Nodes
from tests.support.tour import take_tour

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

OLDEST = (3, 11)


def run(*command, cwd, **variables):
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    environment["PIP_COMPILE"] = "no"  # the bytecode of the build's tools takes half a minute
    done = subprocess.run(
        command, cwd=cwd, env=environment | variables, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    return done.stdout


def pythons():
    """Return this machine's supported interpreters, by their versions."""
    pyenv = os.environ.get("PYENV_ROOT", Path.home() / ".pyenv")
    found = {}
    for folder in (
        ROOT / ".cache/conda-python/bin",
        f"{pyenv}/versions/*/bin",
        *os.get_exec_path(),
    ):
        for program in glob.glob(f"{folder}/python3.[1-9][0-9]"):
            if not subprocess.run(
                [program, "-c", "import ensurepip"], capture_output=True
            ).returncode:
                found.setdefault((3, int(program[-2:])), program)
    found.setdefault(sys.version_info[:2], sys.executable)
    return {version: program for version, program in found.items() if version >= OLDEST}


@dataclass
class InstalledNode(Node):
    def repld_command(self):
        return [self.root / "venv/bin/repld", "--config", self.config_path]


@pytest.fixture
def checkout(tmp_path):
    """A repository with the files that git would keep, as they are now."""
    folder = tmp_path / "checkout"
    listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT)
    for name in filter(None, listed.split("\0")):
        if os.path.lexists(ROOT / name):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name, follow_symlinks=False)
    run("git", "init", "-q", cwd=folder)
    run("git", "add", ".", cwd=folder)
    run("git", "-c", "user.name=t", "-c", "user.email=t@localhost", "commit", "-qmt", cwd=folder)
    return folder


@pytest.mark.parametrize(("choose", "way"), [(min, "checkout"), (min, "git"), (max, "wheel")])
def test_installation_serves_a_volume_without_the_checkout(
    checkout, tmp_path, choose, way, monkeypatch
):
    found = pythons()
    run(found[choose(found)], "-m", "venv", "venv", cwd=tmp_path)
    pip, replctl = (tmp_path / "venv/bin" / name for name in ("pip", "replctl"))
    source = f"git+{checkout.as_uri()}" if way == "git" else checkout
    is_compiled = way != "git"
    if way == "wheel":
        run(pip, "wheel", "--no-deps", checkout, cwd=tmp_path, REPL_COMPILE="yes")
        (source,) = tmp_path.glob("*.whl")
    run(pip, "install", source, cwd=tmp_path, REPL_COMPILE="auto" if is_compiled else "no")
    shutil.rmtree(checkout)

    (site,) = tmp_path.glob("venv/lib/python*/site-packages")
    data = [path for path in (ROOT / "repl").rglob("*") if path.suffix in (".js", ".css", ".html")]
    data += (ROOT / "repl/cluster/setup/units").glob("repl*")
    assert not [path for path in data if not (site / path.relative_to(ROOT)).is_file()]

    node = InstalledNode("alpha", tmp_path / "n", (VolumeSpec("r0", MIB),), root=tmp_path)
    try:
        node.start()
        node.wait_open()
        run(replctl, "--socket", node.control, "promote", "r0", cwd=tmp_path)
        client = libnbd.load().NBD()
        client.connect_uri(node.uri())
        client.pwrite(b"installed", 0)
        client.shutdown()
        assert node.backing().read_bytes().startswith(b"installed")
        said = json.loads(run(replctl, "--socket", node.control, "--json", "version", cwd=tmp_path))
        assert said["repld"] == __version__
        assert said["build"] == ("compiled" if is_compiled else "interpreted")
        run(
            replctl,
            "cluster",
            "init",
            "c",
            "a=127.0.0.1",
            "b=127.0.0.2",
            "w=127.0.0.3",
            cwd=tmp_path,
        )
        assert node.stop() == 0
    finally:
        node.clean_up()
    if way == "wheel":
        if (other_etcd := ROOT / ".cache/conda-etcd/bin/etcd").exists():
            monkeypatch.setattr(etcd, "ETCD", other_etcd)
        with Nodes.make(3, tls=True, lease_s=2) as nodes:
            for node in nodes:
                node.root, node.python = tmp_path, str(tmp_path / "venv/bin/python")
            take_tour(nodes)
