<pacemaker-result api-version="2.25" request="stonith_admin --history beta --verbose --output-as=xml">
  <list name="fencing history" count="7">
    <fence_event action="on" target="beta" client="stonith_admin.339" origin="alpha" status="failed" completed="2026-12-26 09:29:26Z"/>
    <fence_event action="reboot" target="beta" client="stonith_admin.337" origin="alpha" status="success" delegate="alpha" completed="2026-12-26 09:29:26Z"/>
    <fence_event action="reboot" target="beta" client="pacemaker-controld.73" origin="witness" status="failed" delegate="witness" completed="2026-12-26 09:29:26Z"/>
    <fence_event action="off" target="beta" client="stonith_admin.331" origin="alpha" status="success" delegate="a human" completed="2026-12-26 09:29:25Z"/>
    <fence_event action="reboot" target="beta" client="stonith_admin.305" origin="alpha" status="failed" delegate="witness" completed="2026-12-26 09:29:22Z"/>
    <fence_event action="reboot" target="beta" client="pacemaker-controld.73" origin="witness" status="failed" delegate="witness" completed="2026-12-26 09:29:22Z"/>
    <fence_event action="reboot" target="beta" client="pacemaker-controld.73" origin="witness" status="failed" delegate="witness" completed="2026-12-26 09:29:20Z"/>
  </list>
  <status code="0" message="OK"/>
</pacemaker-result>
