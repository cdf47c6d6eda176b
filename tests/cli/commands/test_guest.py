"""`replctl guest`: the hook joins a holder only for a migration, and never takes a volume over."""

import io
import os
import subprocess
import sys

import pytest

from repl.attach import operations
from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder, Phase, Record
from repl.libvirt import disks
from repl.libvirt.domain import read_domain, with_token
from repl.libvirt.tokens import device_tokens
from repl.messages.errors import Refused
from tests.cli import recorded
from tests.libvirt.domains import OTHER_UUID, UUID, disk, domain_xml

TOKEN = "of-the-real-guest"
SILENT = (503, {"message": "no answer"})


def departing(*uuids, tokens=None):
    """Return the holder's answer. By default both its devices have the real guest's token."""
    return (200, {"guests": list(uuids), "tokens": tokens or {"a": TOKEN, "b": TOKEN}})


class Host:
    """The node alpha with the volumes a and b. Its devices are only records."""

    def __init__(self, run, daemon, replctl, monkeypatch):
        self.run = run
        self._daemon = daemon
        self._replctl = replctl
        self._monkeypatch = monkeypatch
        #: The options with which each volume was attached.
        self.attached = {}
        #: The volumes whose `detach` is refused.
        self.busy = set()
        #: Whether each volume's last `detach` was left to the daemon even if it is in use.
        self.deferred = {}
        monkeypatch.setattr(operations, "attach", self._attach)
        monkeypatch.setattr(operations, "detach", self._detach)
        #: The tokens that the hook has sent to libvirt.
        self.sent_tokens = []
        monkeypatch.setattr(disks.virsh, "set_token_soon", self._set_token_soon)
        self.set_holders(a=[], b=[])
        self.set_departures(departing(UUID))

    def set_departures(self, answer):
        self._daemon.on("POST", "/v1/departing-guests", answer)

    def _set_token_soon(self, _domain, token, _stored_in):
        self.sent_tokens.append(token)

    def set_holders(self, **holders):
        volumes = []
        for name, nodes in holders.items():
            holds = [{"node": node, "number": 1} for node in nodes] + [None, None]
            second = holds[1] and holds[1] | {"since_s": 1.0}
            volumes.append(recorded.volume(name, holder=holds[0], second_holder=second))
        self._daemon.serve_status(recorded.status(*volumes))

    def add_device(self, volume, holder=1):
        folder = Folder(self.run, volume)
        folder.path.mkdir(parents=True)
        monitor = ProcessId.of(os.getpid())
        device = str(self.run / f"device-of-{volume}")
        folder.save(
            Record(volume, "fuse", monitor, "attach", Phase.ATTACHED, device=device, holder=holder)
        )

    def devices(self):
        return [name for name in "ab" if Folder(self.run, name).load()]

    def _attach(self, _client, volume, **options):
        self.attached[volume] = options
        self.add_device(volume)

    def _detach(self, _client, volume, deferred):
        self.deferred[volume] = deferred
        if volume in self.busy:
            raise Refused(f"{volume} is in use.", code="DEVICE_IN_USE")
        if volume not in self.devices():
            raise Refused(f"{volume} is not attached.", code="NOT_ATTACHED")
        Folder(self.run, volume).remove()
        return {}

    def xml(self, volumes="ab", **options):
        return domain_xml(*(disk(self.run / "devices" / name) for name in volumes), **options)

    def hook(self, operation, xml=None):
        self._monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(xml or self.xml())))
        return self._replctl("guest", "hook", operation, "--definitions", str(self.run))

    def migrate_in(self, xml=None):
        announced = self.hook("migrate", xml or with_token(self.xml(), TOKEN))
        return self.hook("prepare", announced.out.encode())


@pytest.fixture
def host(tmp_path, daemon, replctl, monkeypatch):
    return Host(tmp_path, daemon, replctl, monkeypatch)


@pytest.mark.parametrize("operation", ["migrate", "prepare", "release"])
def test_guest_without_volumes_needs_no_daemon_and_keeps_its_xml(host, daemon, operation):
    result = host.hook(operation, domain_xml(disk("/dev/sda")))
    assert (result.exit_status, result.out, daemon.requests) == (0, "", [])


def test_start_attaches_each_volume_as_a_hold_without_partitions(host):
    host.set_holders(a=[], b=["alpha"])
    assert host.hook("prepare").exit_status == 0
    options = {"hold": True, "beside": "", "no_partitions": True}
    assert host.attached == {"a": options, "b": options}


@pytest.mark.parametrize("holders", [["beta"], ["beta", "alpha"], ["alpha", "beta"]])
def test_start_attaches_nothing_while_another_node_holds_one_volume(host, holders):
    host.set_holders(a=[], b=holders)
    result = host.hook("prepare")
    assert (result.exit_status, host.attached) == (5, {})
    assert "[VOLUME_HELD]" in result.err
    assert result.err.endswith("replctl guest take-over web\n")


def test_start_waits_for_a_primary(host, daemon, monkeypatch):
    monkeypatch.setattr(disks, "POLL_PAUSE_S", 0.0)
    # Without a primary, a replica may not know yet that the other node has released the volume.
    apart = recorded.volume("a", holder={"node": "beta", "number": 1})
    apart["export"]["primary"] = None
    daemon.on("GET", "/v1/volumes/a", (200, apart), (200, apart), (200, recorded.volume("a")))
    assert host.hook("prepare").exit_status == 0


def test_announcement_of_a_migration_attaches_nothing(host):
    host.set_holders(a=["beta"], b=["beta"])
    assert (host.hook("migrate").exit_status, host.attached) == (0, {})


def test_incoming_migration_joins_the_holder(host):
    host.set_holders(a=["beta"], b=["beta", "alpha"])
    assert host.migrate_in().exit_status == 0
    assert [options["beside"] for options in host.attached.values()] == ["beta", "beta"]


@pytest.mark.parametrize(
    ("holders", "code"),
    [
        ([], "HOLD_LOST"),
        (["alpha"], "HOLD_LOST"),
        (["gamma"], "VOLUME_HELD"),
        (["beta", "gamma"], "VOLUME_HELD"),
    ],
)
def test_migration_is_refused_unless_one_other_node_holds_all_volumes(host, holders, code):
    host.set_holders(a=["beta"], b=holders)
    assert f"[{code}]" in host.migrate_in().err
    assert host.attached == {}


@pytest.mark.parametrize(
    ("answer", "code"),
    [(departing(), "HOLD_LOST"), (departing(OTHER_UUID), "HOLD_LOST"), (SILENT, "VOLUME_HELD")],
)
def test_migration_is_refused_unless_the_holder_sends_the_guest(host, answer, code):
    host.set_holders(a=["beta"], b=["beta"])
    host.set_departures(answer)
    assert f"[{code}]" in host.migrate_in().err
    assert host.attached == {}


@pytest.mark.parametrize("token", ["of-an-older-copy", ""])
def test_other_copy_is_refused_while_the_holder_sends_the_real_guest(host, token):
    host.set_holders(a=["beta"], b=["beta"])
    assert "[HOLD_LOST]" in host.migrate_in(with_token(host.xml(), token)).err
    assert host.attached == {}


@pytest.mark.parametrize("tokens", [{"a": TOKEN}, {"a": TOKEN, "b": "another"}])
def test_migration_is_refused_unless_each_device_of_the_holder_has_the_token(host, tokens):
    host.set_holders(a=["beta"], b=["beta"])
    host.set_departures(departing(UUID, tokens=tokens))
    assert host.migrate_in().err.endswith("replctl guest renew-token web\n")
    assert host.attached == {}


def test_migration_through_the_page_cache_is_refused(host):
    host.set_holders(a=["beta"], b=["beta"])
    xml = domain_xml(disk(host.run / "devices/a", '<driver cache="unsafe"/>'))
    assert "[ATTACH_IMPOSSIBLE]" in host.migrate_in(with_token(xml, TOKEN)).err
    assert host.attached == {}


def test_start_gives_the_guest_and_its_devices_a_token_that_no_older_copy_has(host):
    host.hook("prepare", with_token(host.xml(), TOKEN))
    (token,) = host.sent_tokens
    assert token != TOKEN
    assert device_tokens(host.run) == {"a": token, "b": token}


def test_migration_gives_the_guest_and_its_devices_a_token_that_its_source_lacks(host):
    host.set_holders(a=["beta"], b=["beta"])
    xml = host.hook("migrate", with_token(host.xml(), TOKEN)).out.encode()
    host.hook("prepare", xml)
    token = read_domain(xml).token
    assert token != TOKEN
    assert device_tokens(host.run) == {"a": token, "b": token}


def test_new_device_does_not_inherit_the_token_of_a_failed_one(host):
    host.hook("prepare")
    Folder(host.run, "a").remove()
    host.add_device("a")
    assert list(device_tokens(host.run)) == ["b"]


def test_device_without_a_hold_is_refused_and_stays(host):
    host.add_device("b", holder=0)
    assert "[DEVICE_IN_USE]" in host.hook("prepare").err
    assert host.hook("release").exit_status == 0
    assert host.devices() == ["b"]


def test_device_of_another_guest_is_refused_and_stays(host):
    host.hook("prepare", host.xml("b", uuid=OTHER_UUID))
    assert "[DEVICE_IN_USE]" in host.hook("prepare").err
    assert host.hook("release").exit_status == 0
    assert host.devices() == ["b"]


def test_idle_device_is_replaced_by_one_without_partitions(host):
    host.add_device("a")
    assert host.hook("prepare").exit_status == 0
    assert host.attached["a"]["no_partitions"]


def test_release_detaches_plugged_and_unplugged_disks(host):
    host.hook("prepare", host.xml("a"))
    host.add_device("b")
    assert host.hook("release", host.xml("b")).exit_status == 0
    assert host.devices() == []


def test_release_defers_only_the_open_devices_that_were_made_for_the_guest(host):
    host.hook("prepare", host.xml("a"))
    host.add_device("b")
    host.hook("release")
    assert host.deferred == {"a": True, "b": False}


def test_release_continues_after_a_failure_and_reports_it(host):
    host.hook("prepare")
    host.busy.add("a")
    assert "[DEVICE_IN_USE]" in host.hook("release").err
    assert host.devices() == ["a"]


@pytest.fixture
def virsh(host, daemon, monkeypatch):
    """A `virsh` that knows the guest web, whose volumes beta holds."""
    (host.run / "web.xml").write_bytes(host.xml())
    program = host.run / "virsh"
    program.write_text(f'#!/bin/sh\ncd {host.run}\necho "$@" >>calls\nexec /bin/cat web.xml\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(host.run))
    host.set_holders(a=["beta"], b=["beta"])
    for name in "ab":
        daemon.on("POST", f"/v1/volumes/{name}/acquire", (200, {"number": 2, "ticket": ""}))
    return program


def forced(daemon):
    return [(path, body["node"]) for _, path, body in daemon.requests if body and body["force"]]


@pytest.mark.parametrize("name", ["web", UUID])
def test_takeover_takes_every_volume_of_the_guest(virsh, daemon, replctl, name):
    assert replctl("guest", "take-over", name, "--confirm", name).exit_status == 0
    assert forced(daemon) == [(f"/v1/volumes/{each}/acquire", "alpha") for each in "ab"]


def test_takeover_needs_a_confirmation(virsh, daemon, replctl):
    assert (replctl("guest", "take-over", "web").exit_status, forced(daemon)) == (7, [])


def test_takeover_refuses_a_number_that_virsh_takes_for_another_guest(virsh, daemon, replctl):
    assert replctl("guest", "take-over", "7", "--confirm", "7").exit_status == 2
    assert forced(daemon) == []


def test_takeover_takes_nothing_if_one_volume_is_missing(virsh, host, daemon, replctl):
    (host.run / "web.xml").write_bytes(host.xml("ac"))
    assert replctl("guest", "take-over", "web", "--confirm", "web").exit_status != 0
    assert forced(daemon) == []


def test_takeover_of_an_unknown_guest_quotes_libvirt(virsh, replctl):
    virsh.write_text("#!/bin/sh\necho 'error: failed to get domain' >&2\nexit 1\n")
    result = replctl("guest", "take-over", "web", "--confirm", "web")
    assert result.exit_status == 2
    assert "failed to get domain" in result.err


def test_takeover_without_virsh_names_the_missing_tool(virsh, replctl):
    virsh.unlink()
    assert "[TOOL_MISSING]" in replctl("guest", "take-over", "web", "--confirm", "web").err


@pytest.fixture
def qemu(host):
    """A process that has the devices of a and b open."""
    host.hook("prepare")
    with (host.run / "device-of-a").open("w") as a, (host.run / "device-of-b").open("w") as b:
        process = subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE, stdout=a, stderr=b)
    with process:
        yield process


def test_renewal_gives_the_guest_and_a_plugged_disk_the_same_token(qemu, virsh, host, replctl):
    Folder(host.run, "b").remove()
    host.add_device("b")
    assert replctl("guest", "renew-token", "web").exit_status == 0
    tokens = device_tokens(host.run)
    assert tokens["a"] == tokens["b"]
    assert f"<token>{tokens['a']}</token>" in (host.run / "calls").read_text()


@pytest.mark.parametrize("is_attached_again", [False, True])
def test_guest_that_has_lost_a_device_gets_no_token(qemu, virsh, host, replctl, is_attached_again):
    Folder(host.run, "b").remove()
    (host.run / "device-of-b").unlink()
    if is_attached_again:
        host.add_device("b")
    assert "[HOLD_LOST]" in replctl("guest", "renew-token", "web").err
    assert "metadata" not in (host.run / "calls").read_text()
