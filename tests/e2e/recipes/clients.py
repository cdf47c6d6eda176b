"""Client programs that write numbered items, and print each number when it is acknowledged.

    clients.py libnfs|smbclient|postgresql
    clients.py linux-nfs|linux-smb MOUNT-OPTIONS TERMINAL    in an emulated machine

Each one retries only what its recipe says a client must retry. Any other error ends it.
"""

import ctypes
import errno
import fcntl
import hashlib
import itertools
import os
import subprocess
import sys
import time

NAS, PASSWORD, UID = "10.0.0.10", "change-this-one", 2000
FILE_BYTES, CHUNK_BYTES = 512 << 10, 64 << 10
RETRY_PAUSE_S = 0.05
#: The mount option `timeo` of the recipe.
NFS_TIMEOUT_MS = 5000
PGRES_COMMAND_OK = 1


def content(number):
    return hashlib.sha256(b"%d" % number).digest() * (FILE_BYTES // 32)


def libnfs():
    """Copy files by NFSv3. Like a hard mount, repeat a request that gets no reply."""
    library = ctypes.CDLL("libnfs.so.13")
    library.nfs_init_context.restype = ctypes.c_void_p
    library.nfs_get_error.restype = ctypes.c_char_p
    context = ctypes.c_void_p(library.nfs_init_context())
    library.nfs_set_uid(context, UID)
    library.nfs_set_gid(context, UID)
    library.nfs_set_autoreconnect(context, -1)
    library.nfs_set_timeout(context, NFS_TIMEOUT_MS)

    def call(function, *arguments):
        while (result := function(context, *arguments)) == -errno.EINTR:
            pass
        assert result >= 0, (function.__name__, result, library.nfs_get_error(context))
        return result

    # The only mount. All later requests use file handles that derive from its reply.
    while library.nfs_mount(context, NAS.encode(), b"/nfs"):
        time.sleep(RETRY_PAUSE_S)

    def copy(number):
        handle, data = ctypes.c_void_p(), content(number)
        call(
            library.nfs_create,
            f"/libnfs-{number}".encode(),
            os.O_WRONLY,
            0o644,
            ctypes.byref(handle),
        )
        for offset in range(0, FILE_BYTES, CHUNK_BYTES):
            where = (ctypes.c_uint64(offset), ctypes.c_uint64(CHUNK_BYTES))
            assert call(library.nfs_pwrite, handle, *where, data[offset:]) == CHUNK_BYTES
        library.nfs_close(context, handle)

    return copy


def smbclient():
    """Copy files with smbclient. If that fails, copy the file again."""

    def copy(number):
        command = ["smbclient", f"//{NAS}/smb", f"--user=alice%{PASSWORD}", "--timeout=5"]
        command += ["--command", f"put - smbclient-{number}"]
        while subprocess.run(command, input=content(number), stdout=sys.stderr).returncode:
            time.sleep(RETRY_PAUSE_S)

    return copy


def mount_and_detach(source, kind, options, terminal):
    """Mount a share and enter it. Continue in the background, with the output on a terminal."""
    os.mkdir(f"/mnt/{kind}")
    library = ctypes.CDLL(None, use_errno=True)
    words = [each.encode() for each in (source, f"/mnt/{kind}", kind)]
    assert library.mount(*words, 0, options.encode()) == 0, os.strerror(ctypes.get_errno())
    if os.fork():
        sys.exit()
    os.dup2(os.open(terminal, os.O_WRONLY), 1)
    os.dup2(os.open("/dev/console", os.O_WRONLY), 2)
    os.setgid(UID)
    os.setuid(UID)
    os.chdir(f"/mnt/{kind}")


def write_file(name, data):
    with open(name, "wb") as file:
        file.write(data)


def linux_nfs(options, terminal):
    """Copy files, and keep writing to a locked one. Linux fails that write if the lock was lost."""
    mount_and_detach(f"{NAS}:/nfs", "nfs", f"{options},addr={NAS}", terminal)
    locked = os.open("locked", os.O_WRONLY | os.O_CREAT | os.O_SYNC)
    fcntl.lockf(locked, fcntl.LOCK_EX)

    def copy(number):
        write_file(f"linux-nfs-{number}", content(number))
        os.pwrite(locked, b"%d" % number, 0)

    return copy


def linux_smb(options, terminal):
    """Copy files. If that fails, copy the file again."""
    mount_and_detach(f"//{NAS}/smb", "cifs", f"{options},ip={NAS},password={PASSWORD}", terminal)

    def copy(number):
        while True:
            try:
                return write_file(f"linux-smb-{number}", content(number))
            except OSError as error:
                print(f"file {number}: {error}", file=sys.stderr)
                time.sleep(RETRY_PAUSE_S)

    return copy


def postgresql():
    """Commit one row at a time. If the connection breaks, connect again and repeat the row."""
    library = ctypes.CDLL("libpq.so.5")
    library.PQconnectdb.restype = library.PQexec.restype = ctypes.c_void_p
    connection = ctypes.c_void_p(library.PQconnectdb(f"service=db password={PASSWORD}".encode()))

    def execute(statement):
        while True:
            result = ctypes.c_void_p(library.PQexec(connection, statement.encode()))
            is_done = library.PQresultStatus(result) == PGRES_COMMAND_OK
            library.PQclear(result)
            if is_done:
                return
            time.sleep(RETRY_PAUSE_S)
            library.PQreset(connection)

    execute("CREATE TABLE commits (number integer PRIMARY KEY)")
    return lambda number: execute(f"INSERT INTO commits VALUES ({number}) ON CONFLICT DO NOTHING")


CLIENTS = {
    client.__name__.replace("_", "-"): client
    for client in (libnfs, smbclient, linux_nfs, linux_smb, postgresql)
}

if __name__ == "__main__":
    write = CLIENTS[sys.argv[1]](*sys.argv[2:])
    for number in itertools.count():
        write(number)
        print(number, flush=True)
        # Leave the processors to the servers.
        time.sleep(0.05)
