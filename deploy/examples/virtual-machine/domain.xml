<!-- A libvirt domain on any node of the cluster:  virsh define domain.xml
     For a domain of your own, copy the element disk. -->
<domain type="kvm">
  <name>guest</name>
  <memory unit="GiB">2</memory>
  <os>
    <type arch="x86_64" machine="q35">hvm</type>
  </os>
  <features>
    <acpi/>
  </features>
  <devices>
    <disk type="block" device="disk">
      <driver name="qemu" type="raw" cache="none" io="native" discard="unmap"
              error_policy="stop" rerror_policy="stop"/>
      <!-- The volume vm. The hook attaches it when the guest starts. -->
      <source dev="/run/repl/devices/vm"/>
      <target dev="vda" bus="virtio"/>
    </disk>
    <console type="pty"/>
  </devices>
</domain>
