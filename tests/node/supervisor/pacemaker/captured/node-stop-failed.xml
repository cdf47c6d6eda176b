<node_state id="2" uname="beta" in_ccm="true" crmd="online" crm-debug-origin="do_update_resource" join="member" expected="member">
  <lrm id="2">
    <lrm_resources>
      <lrm_resource id="power" type="fence_lab" class="stonith">
        <lrm_rsc_op id="power_last_0" operation_key="power_monitor_0" operation="monitor" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="2:0:7:d8f040ad-241b-48f8-aaa8-ad773eac983e" transition-magic="0:7;2:0:7:d8f040ad-241b-48f8-aaa8-ad773eac983e" exit-reason="" on_node="beta" call-id="5" rc-code="7" op-status="0" interval="0" last-rc-change="1798277349" exec-time="14" queue-time="0" op-digest="23599cb66fbbdf0932dc265037f1754c"/>
      </lrm_resource>
      <lrm_resource id="r0" type="Stateful" class="ocf" provider="pacemaker">
        <lrm_rsc_op id="r0_last_0" operation_key="r0_stop_0" operation="stop" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="9:8:0:d8f040ad-241b-48f8-aaa8-ad773eac983e" transition-magic="0:1;9:8:0:d8f040ad-241b-48f8-aaa8-ad773eac983e" exit-reason="" on_node="beta" call-id="24" rc-code="1" op-status="0" interval="0" last-rc-change="1798277357" exec-time="7" queue-time="0" op-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8" op-force-restart="  state  " op-restart-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8"/>
        <lrm_rsc_op id="r0_monitor_5000" operation_key="r0_monitor_5000" operation="monitor" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="10:7:0:d8f040ad-241b-48f8-aaa8-ad773eac983e" transition-magic="0:0;10:7:0:d8f040ad-241b-48f8-aaa8-ad773eac983e" exit-reason="" on_node="beta" call-id="21" rc-code="0" op-status="0" interval="5000" last-rc-change="1798277355" exec-time="27" queue-time="0" op-digest="4811cef7f7f94e3a35a70be7916cb2fd"/>
        <lrm_rsc_op id="r0_last_failure_0" operation_key="r0_stop_0" operation="stop" crm-debug-origin="do_update_resource" crm_feature_set="3.16.1" transition-key="9:8:0:d8f040ad-241b-48f8-aaa8-ad773eac983e" transition-magic="0:1;9:8:0:d8f040ad-241b-48f8-aaa8-ad773eac983e" exit-reason="" on_node="beta" call-id="24" rc-code="1" op-status="0" interval="0" last-rc-change="1798277357" exec-time="7" queue-time="0" op-digest="f2317cad3d54cec5d7d7aa7d0bf35cf8"/>
      </lrm_resource>
    </lrm_resources>
  </lrm>
  <transient_attributes id="2">
    <instance_attributes id="status-2">
      <nvpair id="status-2-.feature-set" name="#feature-set" value="3.16.1"/>
      <nvpair id="status-2-master-r0" name="master-r0" value="5"/>
      <nvpair id="status-2-last-failure-r0.stop_0" name="last-failure-r0#stop_0" value="1798277357"/>
      <nvpair id="status-2-fail-count-r0.stop_0" name="fail-count-r0#stop_0" value="INFINITY"/>
    </instance_attributes>
  </transient_attributes>
</node_state>
