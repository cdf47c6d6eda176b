<pacemaker-result api-version="2.25" request="crm_mon --output-as=xml">
  <pacemakerd sys_from="pacemakerd" state="running" last_updated="2026-12-26 09:29:12Z"/>
  <summary>
    <stack type="corosync"/>
    <current_dc present="true" version="2.1.5-a3f44794f94" name="witness" id="3" with_quorum="true" mixed_version="false"/>
    <last_update time="Sat Dec 26 09:29:13 2026"/>
    <last_change time="Sat Dec 26 09:29:10 2026" user="root" client="cibadmin" origin="witness"/>
    <nodes_configured number="3"/>
    <resources_configured number="3" disabled="0" blocked="0"/>
    <cluster_options stonith-enabled="true" symmetric-cluster="true" no-quorum-policy="stop" maintenance-mode="false" stop-all-resources="false" stonith-timeout-ms="60000" priority-fencing-delay-ms="0"/>
  </summary>
  <nodes>
    <node name="alpha" id="1" online="true" standby="false" standby_onfail="false" maintenance="false" pending="false" unclean="false" health="green" feature_set="3.16.1" shutdown="false" expected_up="true" is_dc="false" resources_running="2" type="member"/>
    <node name="beta" id="2" online="true" standby="false" standby_onfail="false" maintenance="false" pending="false" unclean="false" health="green" feature_set="3.16.1" shutdown="false" expected_up="true" is_dc="false" resources_running="1" type="member"/>
    <node name="witness" id="3" online="true" standby="false" standby_onfail="false" maintenance="false" pending="false" unclean="false" health="green" feature_set="3.16.1" shutdown="false" expected_up="true" is_dc="true" resources_running="0" type="member"/>
  </nodes>
  <resources>
    <resource id="power" resource_agent="stonith:fence_lab" role="Started" active="true" orphaned="false" blocked="false" managed="true" failed="false" failure_ignored="false" nodes_running_on="1">
      <node name="alpha" id="1" cached="true"/>
    </resource>
    <clone id="r0-clone" multi_state="true" unique="false" managed="true" disabled="false" failed="false" failure_ignored="false">
      <resource id="r0" resource_agent="ocf:pacemaker:Stateful" role="Promoted" active="true" orphaned="false" blocked="false" managed="true" failed="false" failure_ignored="false" nodes_running_on="1">
        <node name="alpha" id="1" cached="true"/>
      </resource>
      <resource id="r0" resource_agent="ocf:pacemaker:Stateful" role="Unpromoted" active="true" orphaned="false" blocked="false" managed="true" failed="false" failure_ignored="false" nodes_running_on="1">
        <node name="beta" id="2" cached="true"/>
      </resource>
    </clone>
  </resources>
  <node_attributes>
    <node name="alpha">
      <attribute name="master-r0" value="10"/>
    </node>
    <node name="beta">
      <attribute name="master-r0" value="5"/>
    </node>
  </node_attributes>
  <node_history>
    <node name="alpha">
      <resource_history id="power" orphan="false" migration-threshold="1000000">
        <operation_history call="6" task="start" rc="0" rc_text="ok" last-rc-change="Sat Dec 26 09:29:09 2026" exec-time="64ms" queue-time="0ms"/>
      </resource_history>
      <resource_history id="r0" orphan="false" migration-threshold="1000000">
        <operation_history call="15" task="promote" rc="0" rc_text="ok" last-rc-change="Sat Dec 26 09:29:10 2026" exec-time="38ms" queue-time="0ms"/>
        <operation_history call="17" task="monitor" rc="8" rc_text="promoted" interval="2000ms" last-rc-change="Sat Dec 26 09:29:10 2026" exec-time="22ms" queue-time="1ms"/>
      </resource_history>
    </node>
    <node name="beta">
      <resource_history id="r0" orphan="false" migration-threshold="1000000">
        <operation_history call="11" task="start" rc="0" rc_text="ok" last-rc-change="Sat Dec 26 09:29:10 2026" exec-time="60ms" queue-time="0ms"/>
        <operation_history call="15" task="monitor" rc="0" rc_text="ok" interval="5000ms" last-rc-change="Sat Dec 26 09:29:10 2026" exec-time="36ms" queue-time="0ms"/>
      </resource_history>
    </node>
  </node_history>
  <bans>
    <ban id="r0-clone-not-on-witness" resource="r0-clone" node="witness" weight="-1000000" promoted-only="false" master_only="false"/>
  </bans>
  <status code="0" message="OK"/>
</pacemaker-result>
