"""The tests of libnbd's binding, with a Debian release's own Python and libnbd."""

import json
import sysconfig

import pytest

from tests.interop.clients import DEBIAN_13, OWN_SUITE, SUITES, programs_of
from tests.interop.conftest import target_of
from tests.interop.targets import PairTarget, SecondaryTarget
from tests.support.daemon import ROOT, VolumeSpec
from tests.support.pair import Pair

KINDS = ("file", "pair", "secondary", "pair-tls")
GIB = 1 << 30


@pytest.fixture
def run_inside(run_tool):
    def run(suite, export, *arguments):
        """Run pytest, which is pure Python, from this environment in the release's interpreter."""
        told = {"uri": export.uri("{}"), "tcp_uri": export.tcp_uri("{}"), "path": export.path}
        told |= {"client": export.client, "contexts": export.contexts, "backing": export.backing()}
        run_tool(
            *("env", f"PYTHONPATH={ROOT}:{sysconfig.get_path('purelib')}"),
            f"REPL_TEST_EXPORT={json.dumps(told, default=str)}",
            *(programs_of(suite) / "python3", "-m", "pytest", "-q", "--noconftest"),
            *("--disable-plugin-autoload", "-p", "no:cacheprovider", "-p", "pytest_timeout"),
            *("-p", "tests.interop.inside_release", *arguments),
            cwd=ROOT / "tests/interop",
        )

    return run


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("other", [each for each in SUITES if each != OWN_SUITE])
def test_binding_of_the_other_release_passes(other, kind, run_inside, request, used_targets):
    files = ("test_libnbd_binding.py", "test_libnbd_async.py")
    # That test starts a server with its own interpreter, which here lacks the server's libraries.
    run_inside(other, target_of(kind, request, used_targets), *files, "-k", "not read_only_export")


@pytest.mark.covers("nbd/extended-client")
@pytest.mark.parametrize("kind", KINDS)
def test_extended_headers_work(kind, run_inside, request, used_targets):
    run_inside(DEBIAN_13, target_of(kind, request, used_targets), "libnbd_extended.py")


@pytest.mark.covers("nbd/extended-client")
@pytest.mark.parametrize("target", [PairTarget, SecondaryTarget])
def test_lengths_beyond_32_bits_reach_both_replicas(target, run_inside, run_tool):
    qemu_io = (programs_of(DEBIAN_13) / "qemu-io", "-f", "raw")
    with Pair.make((VolumeSpec("r0", 9 * GIB, ('export = "any"',)),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        export = target(pair)
        run_inside(DEBIAN_13, export, "libnbd_extended.py", "-k", "whole_export")
        run_tool(*qemu_io, "-c", "write -P 7 8G 2M", export.uri())
        pair.alpha.ctl_ok("snapshot", "create", "r0", "before")
        run_tool(*qemu_io, "-c", "write -z -u -n 0 8193M", export.uri())
        for node in pair.nodes:
            reads = ("-c", "read -P 0 8G 1M", "-c", "read -P 7 8193M 1M")
            run_tool(*qemu_io, "-r", "-U", *reads, node.backing())
            run_tool(*qemu_io, "-r", "-c", "read -P 7 8G 2M", node.uri("r0@before"))
