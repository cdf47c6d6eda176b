#!/usr/bin/env python3
"""Runs Python with the C modules under AddressSanitizer and UndefinedBehaviorSanitizer.

    .venv/bin/python deploy/setup/sanitize.py -m pytest tests/e2e/replication/test_crashes.py

The arguments are those of `python`. The run fails on a report of any process, even of a worker
that its supervisor then restarted.

The interpreter is in a virtual environment of its own, build/sanitized, which uses the packages
of the ordinary one. So every daemon that is started through `sys.executable` is checked too,
whatever its environment variables, and other programs are left alone.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

import c_modules

ENVIRONMENT = c_modules.ROOT / "build/sanitized"
PYTHON = ENVIRONMENT / "bin/python"
PARTS = Path(__file__).resolve().parent / "sanitized"
COMMANDS = ("repld", "replctl")
ASAN_OPTIONS = (
    "handle_abort=1",  # a failed assertion is reported too
    "detect_leaks=0",  # Python frees little at its exit
    "verify_asan_link_order=0",  # some tests preload libfaketime
)


def make_environment() -> None:
    """Create build/sanitized, unless it is up to date."""
    ENVIRONMENT.mkdir(parents=True, exist_ok=True)
    inputs = [Path(__file__), PARTS / "python.c", PARTS / "sanitized_imports.py"]
    wanted = c_modules.digest([sys.prefix, str(ENVIRONMENT)], inputs)
    with (ENVIRONMENT / "stamp").open("a+") as stamp:
        fcntl.flock(stamp, fcntl.LOCK_EX)
        stamp.seek(0)
        if stamp.read() == wanted:
            return
        stamp.truncate(0)
        _link_interpreter()
        _share_packages()
        _copy_commands()
        stamp.write(wanted)


def _link_interpreter() -> None:
    PYTHON.parent.mkdir(exist_ok=True)
    PYTHON.unlink(missing_ok=True)
    command = ["gcc", *c_modules.SANITIZED.flags, *c_modules.include_flags(), "python.c"]
    command += ["-L" + sysconfig.get_config_var("LIBDIR")]
    command += ["-lpython" + sysconfig.get_config_var("LDVERSION")]
    # The interpreter has no checks of its own, so the linker would drop UBSan's library.
    command += ["-Wl,--no-as-needed", "-lubsan"]
    c_modules.run_compiler([*command, "-o", str(PYTHON)], PARTS)


def _share_packages() -> None:
    (ENVIRONMENT / "pyvenv.cfg").write_text(Path(sys.prefix, "pyvenv.cfg").read_text())
    ordinary = sysconfig.get_path("purelib")
    own = ENVIRONMENT / Path(ordinary).relative_to(sys.prefix)
    own.mkdir(parents=True, exist_ok=True)
    (own / "sanitized_imports.py").write_text((PARTS / "sanitized_imports.py").read_text())
    start = f"import site, sanitized_imports; site.addsitedir({ordinary!r})\n"
    (own / "sanitized.pth").write_text(start)


def _copy_commands() -> None:
    for name in COMMANDS:
        script = Path(sys.prefix, "bin", name).read_text()
        copy = PYTHON.with_name(name)
        copy.write_text(f"#!{PYTHON}\n{script}")
        copy.chmod(0o755)


def run(arguments: list[str]) -> int:
    """Run the sanitized interpreter, print all reports, and return the exit status."""
    with tempfile.TemporaryDirectory(prefix="repl-sanitizers-") as folder:
        os.chmod(folder, 0o1777)  # some tests start daemons as another user
        options = {
            "ASAN_OPTIONS": ":".join([f"log_path={folder}/asan", *ASAN_OPTIONS]),
            "UBSAN_OPTIONS": f"log_path={folder}/ubsan:print_stacktrace=1:print_summary=1",
        }
        with subprocess.Popen([PYTHON, *arguments], env=os.environ | options) as process:
            # Ctrl-C reaches the command too, and its reports are still wanted.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            status = process.wait()
        texts = [report.read_text(errors="replace") for report in Path(folder).iterdir()]
    for text in texts:
        print(text, file=sys.stderr)
    if texts:
        print(f"sanitize: FAILED, with {len(texts)} reports (above)", file=sys.stderr)
        return 1
    return status


def main() -> None:
    try:
        make_environment()
        c_modules.build(variant=c_modules.SANITIZED)
    except c_modules.BuildFailed as error:
        sys.exit(f"sanitize: {error}")
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
