"""Only a guest whose migration awaits its destination counts as departing."""

import pytest

from repl.libvirt.departures import departing_guests
from repl.messages.errors import ReplError
from tests.libvirt.domains import OTHER_UUID, UUID, status_xml

FORGED_JOB = "<metadata><job async='migration out' phase='begin3' flags='0x1'/></metadata>"


@pytest.mark.parametrize("name", ["web", ".hidden", "-it's $(a) [guest]*"])
def test_guest_is_found_whatever_its_name(tmp_path, name):
    (tmp_path / f"{name}.xml").write_text(status_xml())
    assert departing_guests(tmp_path) == [UUID]


@pytest.mark.parametrize(
    "status",
    [
        status_xml(job="migration in"),
        status_xml(phase="perform3"),
        status_xml(flags="0x508"),
        status_xml(flags=""),
        status_xml(job="none", more=FORGED_JOB),
        status_xml()[:-5],
    ],
    ids=["incoming", "prepared", "offline", "no flags", "job in the metadata", "damaged"],
)
def test_other_guests_are_left_out(tmp_path, status):
    (tmp_path / "web.xml").write_text(status)
    (tmp_path / "other.xml").write_text(status_xml(OTHER_UUID))
    assert departing_guests(tmp_path) == [OTHER_UUID]


def test_node_without_libvirt_has_no_departing_guest(tmp_path):
    assert departing_guests(tmp_path / "missing") == []


def test_unreadable_status_is_an_error(tmp_path):
    (tmp_path / "web.xml").mkdir()
    with pytest.raises(ReplError):
        departing_guests(tmp_path)
