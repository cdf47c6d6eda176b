"""The registry of failover blockers matches the source."""

import ast

from repl.messages.wording.subjects import CODES
from tests.messages.sources import users_of_codes
from tests.support.daemon import ROOT

BLOCKERS = {code for code, declared in CODES.items() if declared.blocker}


def codes_in_the_source():
    """Yield the first argument of each `Blocker(...)`, and of each problem with a node."""
    for path in (ROOT / "repl").rglob("*.py"):
        text = path.read_text()
        for node in ast.walk(ast.parse(text)) if "locker" in text else ():
            match node:
                case ast.Call(func=ast.Name("Blocker" | "_blocker"), args=[ast.Constant(code), *_]):
                    yield code
                case ast.Call(func=ast.Name("problem_status"), args=[ast.Constant(code), _, _, _]):
                    yield code
                case ast.Dict(keys, values):
                    pairs = zip(keys, values, strict=True)
                    fields = {getattr(key, "value", None): value for key, value in pairs}
                    if "node" in fields and isinstance(fields.get("code"), ast.Constant):
                        yield fields["code"].value


def test_every_code_in_the_source_is_registered():
    found = set(codes_in_the_source())
    assert {"PAUSED", "NOT_ARMED", "VOTER_DOWN", "MANUAL"} <= found
    assert found - BLOCKERS == set()


def test_every_registered_code_is_used():
    source = users_of_codes()
    assert [code for code in BLOCKERS if f'"{code}"' not in source] == []
