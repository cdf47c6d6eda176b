"""`systemctl` and `ssh` for machines made of namespaces, which have neither systemd nor sshd.

    stand_ins.py systemctl VERB [--now] UNIT...   runs the installed units' own Exec lines
    stand_ins.py systemctl show OPTION... UNIT... prints --property=NAME,... of units or patterns
    stand_ins.py ssh ADDRESS WORD...              runs a command on the machine with that address
    stand_ins.py init ADDRESS                     starts the enabled units, then serves `ssh`

A unit's sandbox, its dependencies and its restarts are not imitated. `ssh` uses sockets beside
this file's copy.
"""

import contextlib
import fcntl
import fnmatch
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

UNITS, STATE = Path("/etc/systemd/system"), Path("/run/systemd/system")
PACKAGED = Path("/usr/lib/systemd/system")
SYSTEMD_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
DEADLINE_S = 60.0


def files_of(unit):
    """Return the unit's file and its drop-ins, or nothing if it is not installed."""
    names = (unit, re.sub(r"@.*\.", "@.", unit))
    found = [folder / name for folder in (UNITS, PACKAGED) for name in names]
    found = [path for path in found if path.exists()]
    return found and [found[0], *sorted(UNITS.glob(f"{unit}.d/*.conf"))]


def settings(unit, key):
    text = "\n".join(path.read_text() for path in files_of(unit))
    # A line that ends with a backslash continues after the comments that follow it.
    text = re.sub(r"\\\n( *#.*\n)*", " ", text)
    instance = unit.partition("@")[2].removesuffix(".service")
    for specifier, value in (("%n", unit), ("%i", instance), ("%I", instance.replace("-", "/"))):
        text = text.replace(specifier, value)
    return re.findall(rf"^{key}=(.*)$", text, re.MULTILINE)


def environment(unit):
    lines = settings(unit, "Environment")
    files = [Path(name.lstrip("-")) for name in settings(unit, "EnvironmentFile")]
    lines += [path.read_text() for path in files if path.exists()]
    words = shlex.split("\n".join(lines), comments=True)
    return {"PATH": SYSTEMD_PATH, "UNIT": unit, **dict(word.split("=", 1) for word in words)}


def spawn(unit, line, **more):
    """Start one Exec line, with its variables expanded as systemd does it."""
    variables, command = environment(unit) | more, []
    for word in shlex.split(line.lstrip("-+")):
        if re.fullmatch(r"\$\w+", word):
            command += variables.get(word[1:], "").split()
        else:
            command.append(re.sub(r"\$\{(\w+)\}", lambda name: variables.get(name[1], ""), word))
    with open(f"/var/log/{unit}.log", "ab") as log:
        streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
        return subprocess.Popen(command, env=variables, cwd="/", start_new_session=True, **streams)


def run_all(unit, key):
    for line in settings(unit, key):
        if spawn(unit, line).wait() and not line.startswith("-"):
            sys.exit(f"{key}={line} has failed")


def main_pid(unit):
    try:
        pid = int((STATE / unit).read_text())
        return pid if Path(f"/proc/{pid}/cmdline").read_bytes() else None
    except OSError:
        return None


def forked_pid(unit):
    """Return the process that a forking unit has left."""
    for name in settings(unit, "PIDFile"):
        return int(Path(name).read_text().split()[0])
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"UNIT={unit}".encode() in (process / "environ").read_bytes().split(b"\0"):
                return int(process.name)
    sys.exit(f"{unit} has left no process")


def start(unit):
    if main_pid(unit):
        return
    for key, holds in (
        ("AssertPathExists", Path.exists),
        ("AssertPathIsMountPoint", Path.is_mount),
    ):
        if not all(holds(Path(name)) for name in settings(unit, key)):
            sys.exit(f"{key} of {unit} has failed")
    for key, parent in (("StateDirectory", "/var/lib"), ("RuntimeDirectory", "/run")):
        for name in settings(unit, key):
            Path(parent, name).mkdir(exist_ok=True)
    run_all(unit, "ExecCondition")
    run_all(unit, "ExecStartPre")
    if settings(unit, "Type") == ["forking"]:
        run_all(unit, "ExecStart")
        (STATE / unit).write_text(str(forked_pid(unit)))
    else:
        start_in_foreground(unit)
    run_all(unit, "ExecStartPost")


def start_in_foreground(unit):
    (line,) = settings(unit, "ExecStart")
    with socket.socket(type=socket.SOCK_DGRAM, family=socket.AF_UNIX) as notices:
        notices.bind(f"{STATE}/{unit}.{os.getpid()}")
        os.chmod(notices.getsockname(), 0o666)  # a daemon may change its user first
        notices.settimeout(DEADLINE_S)
        is_notifying = settings(unit, "Type") == ["notify"]
        variables = {"NOTIFY_SOCKET": notices.getsockname()} if is_notifying else {}
        (STATE / unit).write_text(str(spawn(unit, line, **variables).pid))
        while is_notifying and b"READY=1" not in notices.recv(4096):
            pass


def stop(unit):
    if not (pid := main_pid(unit)):
        return
    # As under systemd, a failed line ends the list, and the signal follows in any case.
    with contextlib.suppress(SystemExit):
        run_all(unit, "ExecStop")
    with contextlib.suppress(ProcessLookupError):
        is_all = not settings(unit, "KillMode")
        os.kill(-os.getpgid(pid) if is_all else pid, signal.SIGTERM)
    deadline_s = time.monotonic() + DEADLINE_S
    while main_pid(unit):
        assert time.monotonic() < deadline_s, f"{unit} does not stop"
        time.sleep(0.05)
    (STATE / unit).unlink()


def properties_of(unit):
    """Return the few properties that are imitated."""
    files = files_of(unit)
    state = "active" if main_pid(unit) else "failed" if (STATE / unit).exists() else "inactive"
    return {
        "Id": unit,
        "LoadState": "loaded" if files else "not-found",
        "ActiveState": state,
        "FragmentPath": str(files[0]) if files else "",
        "DropInPaths": " ".join(map(str, files[1:])),
    }


def matching(pattern):
    """Return the units that a name stands for. A pattern matches the started and failed ones."""
    if "*" not in pattern:
        return [pattern]
    return fnmatch.filter(sorted(path.name for path in STATE.glob("*.service")), pattern)


def show(patterns, options):
    """Print one paragraph for each unit. As systemctl does, leave out an unknown property."""
    (wanted,) = (each for each in options if each.startswith("--property="))
    names = wanted.removeprefix("--property=").split(",")
    form = "{value}\n" if "--value" in options else "{name}={value}\n"
    paragraphs = []
    for pattern in patterns:
        for unit in matching(pattern):
            known = properties_of(unit)
            lines = [form.format(name=name, value=known[name]) for name in names if name in known]
            paragraphs.append("".join(lines))
    print("\n".join(paragraphs), end="")


def systemctl(*arguments):
    verb, *names = (word for word in arguments if not word.startswith("--"))
    units = [name.removesuffix(".service") + ".service" for name in names]
    if verb == "show":
        show(units, arguments)
        return
    if verb == "is-system-running":
        print("running")
        return
    if verb in ("enable", "disable"):
        # With --root the real program only changes links, here in the machine's own /etc.
        subprocess.run(["/usr/bin/systemctl", "--root=/", verb, *units], check=True)
        units = units if "--now" in arguments else []
    actions = {"start": [start], "enable": [start], "stop": [stop], "disable": [stop]}
    actions |= {"restart": [stop, start], "daemon-reload": []}
    actions["reload"] = [lambda unit: run_all(unit, "ExecReload")]
    # As under systemd, a job outlives a caller that is killed, and a unit has one job at a time.
    if job := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(job, 0)[1]))
    os.setsid()
    for action in actions[verb]:
        for unit in units:
            with (STATE / f"{unit}.lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                action(unit)


def ssh(*arguments):
    # libvirt gives options, and ends them with "--".
    if arguments[0].startswith("-"):
        arguments = arguments[arguments.index("--") + 1 :]
    address, *words = arguments
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(Path(__file__).with_name(socket.gethostbyname(address))))
        socket.send_fds(connection, [" ".join(words).encode()], [0, 1, 2])
        sys.exit(int(connection.recv(16)))


def init(address):
    STATE.mkdir(parents=True)
    for link in sorted(UNITS.glob("multi-user.target.wants/repl*.service")):
        start(link.name)
    path = Path(__file__).with_name(address)
    path.unlink(missing_ok=True)
    listener = socket.create_server(str(path), family=socket.AF_UNIX)
    print("up", flush=True)
    while True:
        threading.Thread(target=serve_ssh, args=(listener.accept()[0],), daemon=True).start()


def serve_ssh(connection):
    with connection:
        command, streams, _, _ = socket.recv_fds(connection, 4096, 3)
        named = dict(zip(("stdin", "stdout", "stderr"), streams, strict=True))
        status = subprocess.call(command.decode(), shell=True, **named)
        for stream in streams:
            os.close(stream)
        # libvirt ends its `ssh` without waiting for the status.
        with contextlib.suppress(BrokenPipeError):
            connection.send(str(status).encode())


if __name__ == "__main__":
    {"systemctl": systemctl, "ssh": ssh, "init": init}[sys.argv[1]](*sys.argv[2:])
