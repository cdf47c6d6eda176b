"""The register's results and the ailments reach the core as the supervisor has made them."""

import json
from unittest.mock import Mock

import pytest

from repl.core.model.failover import LogPosition, RegisterResult
from repl.core.model.fitness import Ailment
from repl.messages.steps import Advice, Step
from repl.node.supervisor.workers.arbiter_calls import _send_result
from repl.node.supervisor.workers.instructions import Instructions
from repl.node.worker.failover_link import FailoverLink, ailments_in

REMEDY = Advice(Step("restart the voter", "systemctl restart repl-voter", node="gamma"))
POSITION = LogPosition(*range(len(LogPosition._fields)))


@pytest.mark.parametrize(
    "result",
    [RegisterResult(1, "value", position=POSITION), RegisterResult(2, error="no", remedy=REMEDY)],
)
def test_a_result_survives_the_channel(result):
    run = Mock()
    data_path = Mock()
    _send_result(run.channel, "register", 0, result)
    message = json.loads(json.dumps(run.channel.send.call_args.args[0]))
    FailoverLink(Mock(), None).on_result(data_path, message)
    data_path.register_done.assert_called_once_with(result)


def test_an_ailment_survives_the_channel():
    ailments = [Ailment("SERVICE_FAILED", "it has ended", REMEDY)]
    run = Mock()
    instructions = Instructions(Mock(), quiet_s=lambda: 0)
    instructions.set_ailments(ailments)
    instructions.on_status(run)
    message = json.loads(json.dumps(run.channel.send.call_args.args[0]))
    assert ailments_in(message) == ailments


def test_an_ailment_of_an_earlier_supervisor_has_its_text():
    (ailment,) = ailments_in({"ailments": [["SERVICE_FAILED", "it has ended", "start it"]]})
    assert str(ailment.advice) == "start it"
