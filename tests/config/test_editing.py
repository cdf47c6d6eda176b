"""An edit changes only the lines of its keys, and keeps the file's encoding."""

import itertools
import subprocess
import sys
import tomllib

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from repl.config.editing import edited, to_toml
from repl.config.text import parse

BEFORE = b'# caf\xe9\n[node]\nname = "alpha"  # [volumes.r1]\n\n'
AFTER = b'\n# The next one.\n[volumes.r10]\nsize = "1G"\n'


def without_volume(data, name):
    table = parse(data)
    del table["volumes"][name]
    return edited(data, table)


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
@pytest.mark.parametrize("after", [AFTER, b""])
@pytest.mark.parametrize(
    "table",
    [
        b'[volumes.r1]\nsize = "1G"\n',
        b'  [ volumes . "r1" ] # mine\n# why\n\nstart = [\n  "device",\n]\n',
        b'[volumes.r1]\n[volumes.r1.backing]\nalpha = "/a"\n',
        b'[volumes.r1]\nbacking = """\n[x]\n"""\n',
    ],
)
def test_only_the_volumes_lines_go(table, after, line_end):
    data = (BEFORE + table + after).replace(b"\n", line_end)
    assert without_volume(data, "r1") == (BEFORE + after).replace(b"\n", line_end)


ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32", "latin-1"]
#: A line with "-" goes, and one with "+" comes. The wanted table is that of the result.
EDITS = {
    "inline tables": """
 [volumes]  # café
-r1 = {size = "1G"}  # old
 # stays
 r2 = {size = "2G"}
""",
    "inside an inline table": """
-volumes = {r0 = {size = "1G"}, r1 = {size = "1G"}}  # both
+volumes = {r0 = {size = "1G"} }  # both
-peers = { beta = { address = "b" } }
+peers = { beta = { address = "c" } }
""",
    "dotted keys inside an inline table": """
 # top
-peers = { beta.addresses = ["a", "b"], beta.fingerprint = "x" }  # one
+peers = {  beta.address = "c"  }  # one
""",
    "dotted keys": """
 # top
-volumes.r1.size = "1G"
 volumes.r2.size = "2G"  # two
-volumes.r1.backing = "/a"
-node.listen = "a"  # here
+node.listen = "b"  # here
+node.name = "alpha"

 [nbd]
""",
    "the last dotted key": """
-volumes.r1.size = "1G"
 [node]
""",
    "quoted keys": """
 [ "volumes" . 'r 0' ]
-  "size"   =   '1G'   # aligned
+  "size"   =   '2G'   # aligned
-[volumes."r1"]
-'size' = "1G"
""",
    "a table in several places": """
-[volumes.r1]
-size = "1G"

 # This node.
 [node]
 name = "alpha"
-[volumes.r1.backing]
-alpha = "/a"
 # The end.
""",
    "a new key stays above the next table's comment": """
 [peers.beta]
-fingerprint = "x"
+address = "b"

 # Keys.
 [tls]
 key = "k"
+authority = "a"
 # No more.
""",
    "an entry of an array changes": """
 endpoints = [  # three
   "a",  # alpha
   # In the other rack.
-  "b",  # beta
+  "x",  # beta
   'c',  # witness
 ]
""",
    "entries of an array come and go": """
 endpoints = [
-  "a",  # alpha
   "b",  # beta
+  "x",
+  "y",
   "c",  # witness
 ]
""",
    "a new table": """
 [node]
 name = "alpha"
 # The end.
+
+[failover]
+endpoints = ["a", "b"]
""",
}


def before_and_after(edit):
    lines = edit.splitlines(keepends=True)[1:]
    return ("".join(line[1:] or line for line in lines if line[0] != sign) for sign in "+-")


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_comments_layout_and_encoding_survive(edit):
    for encoding, line_end in itertools.product(ENCODINGS, ["\n", "\r\n", "\r"]):
        before, after = (t.replace("\n", line_end).encode(encoding) for t in before_and_after(edit))
        assert edited(before, parse(after)) == after


def test_last_line_may_lack_its_end():
    wanted = {"node": {"name": "alpha", "listen": "a"}}
    result = edited(b'[node]\nname = "alpha"\n# end', wanted)
    assert result == b'[node]\nname = "alpha"\nlisten = "a"\n# end\n'


def test_result_that_would_be_misread_is_refused(monkeypatch):
    monkeypatch.setattr("repl.config.editing._remove", lambda *_: None)
    with pytest.raises(ValueError, match="safely"):
        without_volume(b'[volumes.r1]\nsize = "1G"\n', "r1")


VALUES = st.text() | st.booleans() | st.integers() | st.floats(0, 1e30) | st.lists(st.text())
TABLES = st.recursive(VALUES, lambda inner: st.dictionaries(st.text(), inner), max_leaves=8)


@settings(max_examples=25, deadline=None)
@given(st.dictionaries(st.text(), TABLES, max_size=3))
@example({"volumes": {"r0": {"backing": "".join(map(chr, range(256)))}}})
def test_new_file_reads_back_the_same(table):
    assert tomllib.loads(to_toml(table)) == table


def test_only_an_edit_loads_tomlkit():
    modules = "repl.cli.commands.create, repl.cli.commands.remove, repl.cluster.setup.join"
    code = f"import sys, {modules}; sys.exit('tomlkit' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
