<pacemaker-result api-version="2.25" request="stonith_admin --history beta --verbose --output-as=xml">
  <status code="102" message="Not connected">
    <errors>
      <error>Could not connect to fencer: Transport endpoint is not connected</error>
    </errors>
  </status>
</pacemaker-result>
