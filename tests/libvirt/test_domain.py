"""The hook finds a guest's volumes in its XML, and nothing else that a user has written there."""

from pathlib import Path

import pytest

from repl.libvirt.domain import read_domain, with_token
from repl.messages.errors import UsageError
from tests.libvirt.domains import UUID, disk, domain_xml

LINKS = Path("/run/repl/devices")


def volumes_of(*devices, **options):
    return read_domain(domain_xml(*devices, **options)).volumes(LINKS)


def test_each_volume_is_found_once_and_in_order():
    assert volumes_of(disk(LINKS / "b"), disk(LINKS / "a"), disk(LINKS / "b")) == ["b", "a"]


def test_backing_stores_and_firmware_variables_count():
    overlay = f"""<disk><source file="/srv/top.qcow2"/>
        <backingStore><source dev="{LINKS}/base"/></backingStore></disk>"""
    firmware = f'<os><nvram type="block"><source dev="{LINKS}/efi"/></nvram></os>'
    assert volumes_of(overlay, more=firmware) == ["base", "efi"]


@pytest.mark.parametrize(
    "device",
    [
        disk("/dev/sda"),
        disk("/run/repl/devices-old/vm"),
        disk("/run/repl/devices/../vm"),
        disk("/run/repl/devices/vm@monday"),
        '<disk device="cdrom"><target dev="sda"/></disk>',
        '<disk type="network"><source protocol="nbd" name="vm"/></disk>',
        '<interface type="direct"><source dev="/run/repl/devices/vm"/></interface>',
    ],
)
def test_other_devices_are_no_volumes(device):
    assert volumes_of(device) == []


def test_disks_in_metadata_and_descriptions_are_no_volumes():
    quoted = f"<devices>{disk(LINKS / 'vm')}</devices>"
    more = f"<metadata>{quoted}</metadata><description><![CDATA[{quoted}]]></description>"
    assert volumes_of(more=more) == []


def test_another_spelling_of_the_folder_counts(tmp_path):
    (tmp_path / "alias").symlink_to("run")
    xml = domain_xml(disk(f"{tmp_path}/alias/devices/a"), disk(f"{tmp_path}/run//devices/./b"))
    assert read_domain(xml).volumes(tmp_path / "run/devices") == ["a", "b"]


@pytest.mark.parametrize("name", ["", "..", "--force", "a b", "$(reboot)", "a&#10;", "x" * 300])
def test_path_that_no_volume_can_have_is_refused(name):
    with pytest.raises(UsageError):
        volumes_of(disk(f"{LINKS}/{name}"))


@pytest.mark.parametrize(
    "xml",
    [
        b"",
        b"\xff\xfe",
        b"<domain>",
        b"<network/>",
        b'<?xml version="1.0" encoding="nonsense"?><domain/>',
        domain_xml(uuid="../../etc/passwd"),
        domain_xml(name=""),
        domain_xml(name="../web"),
    ],
)
def test_input_that_is_no_domain_is_refused(xml):
    with pytest.raises(UsageError):
        read_domain(xml)


@pytest.mark.parametrize("name", ["7", "-web", "my web", "web;reboot", "wéb"])
def test_advice_names_a_guest_with_an_awkward_name_by_its_uuid(name):
    assert read_domain(domain_xml(name=name)).argument == UUID


@pytest.mark.parametrize(
    ("settings", "is_cached"),
    [
        ('<driver cache="none"/>', False),
        ('<driver cache="directsync"/>', False),
        ("<readonly/>", False),
        ("", True),
        ('<driver name="qemu"/>', True),
        ('<driver cache="writethrough"/>', True),
        ('<driver cache="unsafe"/>', True),
    ],
)
def test_only_a_direct_or_read_only_disk_bypasses_the_page_cache(settings, is_cached):
    domain = read_domain(domain_xml(disk(LINKS / "vm", settings), disk("/dev/sda", "")))
    assert domain.cached_volumes(LINKS) == (["vm"] if is_cached else [])


def test_token_replaces_an_earlier_one():
    xml = with_token(with_token(domain_xml(), "first"), "second")
    assert read_domain(xml).token == "second"
    assert b"first" not in xml


def test_token_leaves_the_users_text_as_it_is():
    description = "<description>a &lt;b&gt; &amp;\n\tcafé</description>"
    theirs = '<app:info xmlns:app="http://example.org/app" app:on="yes">1</app:info>'
    xml = with_token(domain_xml(more=f"{description}<metadata>{theirs}</metadata>"), "token")
    assert description in xml.decode()
    assert theirs in xml.decode()
