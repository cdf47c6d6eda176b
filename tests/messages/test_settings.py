"""The advice to change a setting is accepted by `replctl set` and by the files' reader."""

import re
import shlex
import tomllib

import pytest

from repl.cluster.catalogue.model.keys import edited
from repl.config.diff import EFFECTS, Effect
from repl.messages.settings import READ_AT_START, change_setting


@pytest.mark.parametrize(
    ("key", "value"),
    [("digests", True), ("export", "any"), ("start", ['mount:/srv/it\'s "né"'])],
)
def test_both_kinds_get_the_same_value(key, value):
    command = change_setting("r0", key, value, is_in_catalogue=True).steps[0].command
    assert edited("r0", {}, shlex.split(command)[3:]) == {key: value}
    (step,) = change_setting("r0", key, value, is_in_catalogue=False)
    line = re.match(r"\w+ (.*) (?:in|to) \[volumes", step.words)[1]
    assert tomllib.loads(line) == {key: value}


@pytest.mark.parametrize("key", [*sorted(READ_AT_START), "snapshot_size"])
def test_restart_is_advised_only_where_a_reload_is_not_enough(key):
    advice = change_setting("r0", key, None, is_in_catalogue=False)
    is_advised = "volume stop" in str(advice) or "volume restart" in str(advice)
    assert is_advised == (EFFECTS[f"volumes.*.{key}"] is Effect.VOLUME)


def test_backing_in_the_catalogue_is_changed_by_a_move():
    assert str(change_setting("r0", "backing", "PATH")).startswith("replctl move r0 ")
