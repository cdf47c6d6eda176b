apiVersion: v1
kind: Namespace
metadata:
  name: repl
  labels:
    # The driver uses the host's control socket, and mounts on the host.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.repl-nbd
spec:
  attachRequired: true
  podInfoOnMount: false
  # The scheduler then keeps new claims off nodes without repld, whatever their class says.
  storageCapacity: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
