<pacemaker-result api-version="2.25" request="stonith_admin --list-registered --output-as=xml">
  <list name="registered fence devices" count="1">
    <item name="device">power</item>
  </list>
  <status code="0" message="OK"/>
</pacemaker-result>
