"""The command of `repl-voter.service`, for a voter that runs without systemd."""

import re
import shlex

from repl.cluster.setup import files


def unit_command(script, runtime_folder):
    """Return the unit's command with its environment, for this start script and this folder."""
    runtime_folder.mkdir(parents=True, exist_ok=True)
    # A line that ends with a backslash continues after the comments that follow it.
    text = re.sub(r"\\\n( *#.*\n)*", " ", files.shipped_unit(files.VOTER_UNIT))
    text = text.replace(f"/{files.VOTER_SCRIPT}", str(script))
    text = text.replace("/run/repl-voter", str(runtime_folder))
    environment = re.findall(r"^Environment=(.*)$", text, re.MULTILINE)
    command = re.findall(r"^ExecStart=(.*)$", text, re.MULTILINE)
    return ["env", *shlex.split(" ".join(environment + command))]
