<pacemaker-result api-version="2.25" request="stonith_admin --history beta --verbose --output-as=xml">
  <list name="fencing history" count="0"/>
  <status code="0" message="OK"/>
</pacemaker-result>
