<!-- A libvirt domain on the hypervisor:  virsh define domain.xml
     For a domain of your own, copy xmlns:qemu and the element qemu:commandline. -->
<domain type="kvm" xmlns:qemu="http://libvirt.org/schemas/domain/qemu/1.0">
  <name>guest</name>
  <memory unit="GiB">2</memory>
  <os>
    <type arch="x86_64" machine="q35">hvm</type>
  </os>
  <features>
    <acpi/>
  </features>
  <devices>
    <console type="pty"/>
  </devices>
  <!-- A disk element cannot turn on TCP keepalives. addr is a PCI slot that libvirt leaves free. -->
  <qemu:commandline>
    <qemu:arg value="-object"/>
    <qemu:arg value="tls-creds-x509,id=vm-tls,endpoint=client,dir=/etc/pki/qemu/hypervisor"/>
    <qemu:arg value="-blockdev"/>
    <qemu:arg value="driver=nbd,node-name=vm,export=vm,tls-creds=vm-tls,discard=unmap,server.type=inet,server.host=10.0.0.15,server.port=10809,server.keep-alive=on,reconnect-delay=300,open-timeout=20"/>
    <qemu:arg value="-device"/>
    <qemu:arg value="virtio-blk-pci,drive=vm,addr=0x10,bootindex=1,werror=stop,rerror=stop"/>
  </qemu:commandline>
</domain>
