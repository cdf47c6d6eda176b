<pacemaker-result api-version="2.25" request="stonith_admin --history beta --verbose --output-as=xml">
  <list name="fencing history" count="2">
    <fence_event action="reboot" target="beta" client="pacemaker-controld.73" origin="witness" status="pending" extended-status="0"/>
    <fence_event action="reboot" target="beta" client="pacemaker-controld.73" origin="witness" status="failed" delegate="witness" completed="2026-12-26 09:29:20Z"/>
  </list>
  <status code="0" message="OK"/>
</pacemaker-result>
