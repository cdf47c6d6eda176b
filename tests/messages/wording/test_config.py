"""The line that each mistake in a configuration gets."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from repl.config.settings import load_config
from repl.messages.errors import ConfigInvalid
from tests.config.test_as_written import CLEAN
from tests.config.test_settings import NBD, NODE, PEER, VOLUME, load, problems, write

WHOLE = NODE + NBD + PEER + VOLUME
ADDRESS, SOCKET = 'address = "127.0.0.2:7790"', 'socket = "/run/repl/nbd.sock"'
PEERS = 'peers = ["beta"]'
FINGERPRINT = "AB" * 32


def option(line: str) -> tuple[str, str]:
    return PEERS, f"{PEERS}\n{line}"


def nbd(line: str) -> tuple[str, str]:
    return SOCKET, f"{SOCKET}\n{line}"


#: A text in `WHOLE`, what replaces it, and a part of the line that this must get.
MISTAKES = [
    (NODE, "", "node: required; add  a [node] table"),
    ('"alpha"', '"al pha"', "'al pha' is not usable; a name is 1 to 63 letters, digits, '.', '_'"),
    ('"127.0.0.1:7790"', "7790", 'node.listen: needs a host too, as in "127.0.0.1:7790"'),
    ('listen = "127.0.0.1:7790"', "", "node.listen: required by volumes with a peer"),
    ("127.0.0.1", "0.0.0.0", "plaintext is only allowed on loopback unless [node] "),
    (NBD, "", "nbd: required; add  a [nbd] table with socket or listen"),
    (SOCKET, "", 'nbd: needs socket = "/run/repl/nbd.sock", or listen, or both'),
    ("nbd.sock", "s" * 98, "has 108 bytes; the path of a Unix socket has 107 at most"),
    ("nbd.sock", "repld.sock", "nbd.socket: is the same socket as node.control"),
    (*nbd('listen = "localhost:7790"'), "localhost:7790 is taken by node.listen = 127.0.0.1:7790"),
    (*nbd('tls = "required"'), "needs the certificates of a [tls] table"),
    (*nbd('tls = "on"'), "nbd.tls: must be 'off', 'allowed' or 'required'"),
    (*nbd("limits.clients = 0"), "nbd.limits.clients: clients must be 1 to 65536"),
    (*nbd("limits.idle_s = true"), 'must be a number, or text like "64MiB"'),
    (*nbd("limits.option = 3"), "nbd.limits.option: unknown key; did you mean 'options'?"),
    (ADDRESS, "", 'peers.beta: needs  address = "HOST:7790"'),
    (ADDRESS, f"{ADDRESS}\naddresses = []", "has both address and addresses; keep one of them"),
    (ADDRESS, "addresses = []", "must hold 1 to 4 addresses, not 0"),
    (ADDRESS, "addresses = [3]", "must be a list that holds only text in quotes, not [3]"),
    ("127.0.0.2:7790", "10.0.0", "'10.0.0' is not an address; write it as \"HOST:PORT\""),
    ("127.0.0.2", "localhost", "is this node's own listen address 127.0.0.1:7790"),
    ("beta", "alpha", "peers.alpha: is this node's own name; a node is not its own peer"),
    (ADDRESS, f'{ADDRESS}\nfingerprint = "{FINGERPRINT}"', "only with a [tls] table"),
    (ADDRESS, f'{ADDRESS}\nfingerprint = "AB"', "64 hexadecimal digits"),
    ("[volumes.", "[volums.", "volums: unknown key; did you mean 'volumes'?"),
    (
        '"10GiB"',
        "1048575",
        "64TiB, not 1048575 bytes; a number without a unit counts bytes",
    ),
    ('"10GiB"', '"10X"', '\'10X\' has the unknown unit \'X\'; use "10G", "512MiB", "1TB" or'),
    ('"10GiB"', "1.5", 'must be text like "10GiB" or a whole number of bytes'),
    ('backing = "/srv/repl/r0.img"', "", 'required; add  backing = "PATH"'),
    ("/srv/repl/r0.img", "", "volumes.r0.backing: must be a path, not empty and without NUL"),
    (VOLUME, VOLUME + VOLUME.replace("s.r0", "s.r1"), "is the backing of volume r0 too; each"),
    ('["beta"]', '["gamma"]', "names 'gamma', but there is no [peers.gamma] table"),
    ('["beta"]', '["beta", "gamma"]', "names 2 peers; this release supports at most 1 peer"),
    ('["beta"]', '["beta"]\nreplicas = 3', "only a volume in the catalogue can have three"),
    (*option('alone = "perhaps"'), "must be 'continue' or 'ask', not 'perhaps'"),
    (*option("resync_rate_limit = 5"), "must be text in quotes, not 5"),
    (*option('resync_rate_limit = "5"'), "'5' has no unit; "),
    (*option('resync_rate_limit = "0B/s"'), "must be 1 to 2**60 bytes"),
    (*option("iops_limit = 0"), "to 1000000000, not 0; for no limit, remove the key"),
    (*option("iops_limit = 2.5"), "must be a whole number of requests per second"),
    (*option('iops_limit = "5k"'), "must be a whole number of requests per second"),
    (*option("iops_limit = true"), "must be a whole number of requests per second"),
    (*option("bandwidth_limit = 100"), "'100' has no unit; "),
    (*option('bandwidth_limit = "100Mbit/s"'), "may mean bits; give bytes per second"),
    (*option('bandwidth_limit = "0M"'), "not 0; for no limit, remove the key"),
    (*option("clients = 7"), "volumes.r0.clients: must be a list"),
    (*option("[timeouts]\npeer_timeout_s = 0"), "seconds, not"),
]

#: The same for `CLEAN` as people type it. Each gets one line.
TYPOS = [
    ('"10GiB"', "“10GiB”", "typographic quotes"),
    ('"10GiB"', "10G", "needs quotes"),
    ('"10GiB"', '"1,5T"', "comma"),
    ('"10GiB"', '"10GiB', "not closed"),
    ('"10GiB"', '"10GiB";', "semicolon"),
    ('["beta"]', "[beta]", "needs quotes"),
    ('["beta"]', '"Beta"', "Letter case"),
    ("size =", "size\u00a0=", "U+00A0"),
    ("size =", "\ufeffsize =", "U+FEFF"),
    ("size =", "size:", "key = value"),
    ("size =", "=", "not valid TOML: "),
    ("backing =", "BACKING =", "Letter case"),
    ("[timeouts]", "[Timeouts]", "Letter case"),
    ("true", "True", "lower case"),
    ("# Grüße", "; Grüße", "begins with #"),
    ("[nbd]", "[node]", "twice"),
    ('"200MiB/s"', '"200Mb/s"', "bits"),
    ('"[fd00::2]:7790"', '"fd00::2:7790"', "[IPV6]:PORT"),
    ('/srv/data"]\n', "/srv", "cut off"),
    ('/srv/data"]\n', "\0\0\0\0", "NUL"),
]


@pytest.mark.parametrize(("old", "new", "words"), MISTAKES, ids=[row[2] for row in MISTAKES])
def test_mistake_is_explained(tmp_path: Path, old: str, new: str, words: str) -> None:
    assert words in "\n".join(problems(tmp_path, WHOLE.replace(old, new)))


@pytest.mark.parametrize(("clean", "typed", "cause"), TYPOS)
def test_what_cannot_be_read_names_its_cause(
    tmp_path: Path, clean: str, typed: str, cause: str
) -> None:
    [line] = problems(tmp_path, CLEAN.replace(clean, typed))
    assert cause in line


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda file: write(file.parent / "conf.d", NBD, "a.toml"), "nbd.socket: given twice; "),
        (lambda file: os.truncate(file, 1 << 40), "does not look like a configuration"),
        (
            lambda file: file.write_bytes(WHOLE.replace("r0.img", "größe").encode("cp1252")),
            "volumes.r0.backing is not UTF-8",
        ),
    ],
)
def test_unusable_file_is_explained(tmp_path: Path, make, words: str) -> None:
    file = Path(load(tmp_path, WHOLE).file)
    make(file)
    with pytest.raises(ConfigInvalid) as refusal:
        load_config(file)
    assert words in refusal.value.why
