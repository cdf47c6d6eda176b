apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: repl
provisioner: csi.repl-nbd
# The first replica then goes to the node of the first pod.
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
# The scheduler then gives no new claim's pod to a node without repld.
allowedTopologies:
  - matchLabelExpressions:
      - {key: csi.repl-nbd/member, values: ["true"]}
parameters:
  csi.storage.k8s.io/fstype: ext4
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: repl
driver: csi.repl-nbd
deletionPolicy: Delete
