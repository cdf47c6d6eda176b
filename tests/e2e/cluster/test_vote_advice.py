"""With a dead voter, `list` sends `cluster vote` only to a node that has no vote."""

import json

import pytest

from tests.e2e.site import blank_site
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_no_node_with_a_vote_is_told_to_take_another():
    with blank_site() as site:
        site.run(
            "alpha",
            """replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3
            replctl cluster join c/alpha.tgz
            ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
            ssh 10.0.0.3 replctl cluster join - <c/witness.tgz
            replctl create r0 8MiB""",
        )
        site.wait_ready()
        site.power_off("witness")

        def nodes_told_to_vote():
            site.run("beta", "replctl --json list >list.json || true")
            listing = json.loads((site.machines["beta"].folder / "list.json").read_text())
            advised = [*listing["volumes"], *listing["findings"], *listing["messages"]]
            steps = [step for each in advised for step in each["next_steps"]]
            return {each["node"] for each in steps if "cluster vote" in each["command"]}

        assert wait_for(nodes_told_to_vote) == {""}
