"""The defaults and limits that `replctl` needs at its start, without the configuration's reader."""

from __future__ import annotations

import re

CONFIG_DEFAULT = "/etc/repl/repld.toml"
CONTROL_DEFAULT = "/run/repl/repld.sock"
NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", re.ASCII)
NAME_RULE = "1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit"
#: The core has the same rule, and cannot import it from here.
SNAPSHOT_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:+-]{0,63}")
UNIX_PATH_BYTES_MAX = 107
#: Where the voters that `replctl cluster` sets up serve the nodes.
VOTER_CLIENT_PORT = 7791
