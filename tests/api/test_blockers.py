"""The registry of failover blockers matches the source."""

import ast

from repl.api.blockers import CODES
from tests.support.daemon import ROOT


def codes_in_the_source():
    """Yield the first argument of each `Blocker(...)`, and each "code" beside a "node"."""
    for path in (ROOT / "repl").rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "locker" in text else ():
            match node:
                case ast.Call(func=ast.Name("Blocker" | "_blocker"), args=[ast.Constant(code), *_]):
                    yield code
                case ast.Dict(keys, values):
                    pairs = zip(keys, values, strict=True)
                    fields = {getattr(key, "value", None): value for key, value in pairs}
                    if "node" in fields and isinstance(fields.get("code"), ast.Constant):
                        yield fields["code"].value


def test_every_code_in_the_source_is_registered():
    found = set(codes_in_the_source())
    assert {"PAUSED", "NOT_ARMED", "VOTER_DOWN", "MANUAL"} <= found
    assert found - set(CODES) == set()


def test_every_registered_code_is_used():

    source = "".join(path.read_text() for path in (ROOT / "repl").rglob("*.py"))
    assert [code for code in CODES if source.count(f'"{code}"') < 2] == []
