#!/usr/bin/python3 -IS
"""`fence_lab`: the fence agent for the lab's `PowerSwitch`. It runs on the machines.

Pacemaker passes the options on standard input, one NAME=VALUE a line.
"""

import socket
import sys

METADATA = """<?xml version="1.0" ?>
<resource-agent name="fence_lab" shortdesc="The power switch of the test lab">
  <longdesc>Switches a machine of the test lab off.</longdesc>
  <parameters>
    <parameter name="action"><content type="string" default="reboot"/></parameter>
    <parameter name="plug"><content type="string"/></parameter>
    <parameter name="socket" required="1"><content type="string"/></parameter>
  </parameters>
  <actions>
    <action name="off"/><action name="reboot"/><action name="monitor"/><action name="metadata"/>
  </actions>
</resource-agent>"""


def main():
    if "metadata" in sys.argv:
        options = {"action": "metadata"}
    else:
        options = dict(line.strip().split("=", 1) for line in sys.stdin if "=" in line)
    if options["action"] == "metadata":
        print(METADATA)
        return
    with socket.socket(socket.AF_UNIX) as switch:
        switch.connect(options["socket"])
        switch.sendall(f"{options['action']} {options.get('plug', '-')}\n".encode())
        if switch.makefile().readline() != "done\n":
            sys.exit("the power switch does not answer")


if __name__ == "__main__":
    main()
