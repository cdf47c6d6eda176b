<!-- A libvirt domain on one of the two nodes:  virsh define domain.xml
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
    <disk type="network" device="disk">
      <driver name="qemu" type="raw" discard="unmap" error_policy="stop" rerror_policy="stop"/>
      <source protocol="nbd" name="guest">
        <host transport="unix" socket="/run/repl/nbd.sock"/>
        <!-- Needs libvirt 9.2. With an older one, remove this element. -->
        <reconnect delay="300"/>
      </source>
      <target dev="vda" bus="virtio"/>
    </disk>
    <console type="pty"/>
  </devices>
</domain>
