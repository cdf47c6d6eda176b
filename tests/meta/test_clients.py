"""No NBD option, flag or context comes without an outside client that exercises it."""

import re

from nbdserver import protocol
from repl.node.contexts import contexts_of, contexts_of_snapshot
from tests.support.daemon import ROOT


def test_manual_names_an_interoperability_test_for_all_that_is_negotiated():
    section = (ROOT / "docs/nbdserver.md").read_text().split("\n## Clients\n")[1].split("\n## ")[0]
    listed = set(re.findall(r"`([^`]+)`", section))
    names = {*protocol.Option.__members__, *protocol.Info.__members__}
    constant = r"\bNBD_(?:CMD_FLAG|CMD|FLAG_SEND|FLAG_C|FLAG)_(\w+)"
    names |= set(re.findall(constant, " ".join(vars(protocol))))
    names |= {*contexts_of(["PEER"]), *contexts_of_snapshot(["SNAPSHOT"])}
    assert not names - listed
    tests = "".join(path.read_text() for path in (ROOT / "tests/interop").glob("*.py"))
    assert not [it for it in listed if it.startswith("test_") and f"def {it}(" not in tests]
