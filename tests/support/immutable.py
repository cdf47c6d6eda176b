"""Undo the immutable attribute that repl sets on a mount point."""

import shutil
import subprocess


def make_removable(folder):
    """Clear the attribute on `folder` and below it, where it is set."""
    if shutil.which("chattr"):
        subprocess.run(["chattr", "-R", "-f", "-i", folder], capture_output=True, check=False)
