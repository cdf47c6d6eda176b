"""The set-up waits for another apt. The real apt runs here, on empty folders of the test's own."""

import fcntl
import os
import subprocess

from tests.support.daemon import ROOT

SCRIPT = ROOT / "deploy/setup/await-apt.sh"


def test_update_waits_for_the_lock_and_says_so(tmp_path):
    for folder in ("var/lib/apt/lists/partial", "var/cache/apt", "etc/apt/apt.conf.d"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "etc/apt/sources.list").touch()
    (tmp_path / "apt.conf").write_text(f'Dir "{tmp_path}";\nDir::State::status "/dev/null";\n')
    with (tmp_path / "var/lib/apt/lists/lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        with subprocess.Popen(
            [SCRIPT, "apt-get", "-q", "update"],
            env=os.environ | {"APT_CONFIG": str(tmp_path / "apt.conf")},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as waiting:
            said = waiting.stderr.readline()
            lock.close()
    assert str(tmp_path) in said and waiting.returncode == 0


def test_other_failure_is_passed_on_at_once():
    done = subprocess.run([SCRIPT, "sh", "-c", "echo broken >&2; exit 100"], capture_output=True)
    assert (done.returncode, done.stdout, done.stderr) == (100, b"broken\n", b"")
