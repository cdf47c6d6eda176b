"""The field `takeover` of the status, from which the headline says who took over from whom."""

import pytest


@pytest.mark.parametrize(
    ("lines", "node", "expected"),
    [
        ("", "beta", None),
        ("crash beta", "alpha", None),
        ("crash alpha", "beta", ("beta", "alpha")),
        ("stop alpha", "beta", ("beta", "alpha")),
        ("crash alpha; run 9s; start alpha", "beta", None),
        ("crash alpha; run 9s; start alpha; run 9s; crash alpha", "beta", None),
        ("crash alpha; run 9s; start alpha; run 9s; crash beta", "alpha", ("alpha", "beta")),
    ],
)
def test_a_takeover_is_shown_until_the_replicas_are_in_sync_again(ready, lines, node, expected):
    ready.play(*lines.split(";"), "run 9s")
    found = ready.world.nodes[node].core.status()["takeover"]
    assert (found and (found["primary"], found["former"])) == expected
