apiVersion: apps/v1
kind: DaemonSet
metadata: {name: repl-csi-node, namespace: repl}
spec:
  selector:
    matchLabels: {app: repl-csi-node}
  template:
    metadata:
      labels: {app: repl-csi-node}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # The driver runs the host's replctl, so that devices and mounts outlive this pod.
      hostPID: true
      tolerations:
        - {operator: Exists}
      containers:
        - name: driver
          image: repl-csi
          # Without repld it waits, and is ready. So such a node does not hold up an upgrade.
          args: [--endpoint=unix:///var/lib/kubelet/plugins_registry/csi.repl-nbd.sock, --register,
                 --socket=/run/repl/repld.sock, --enter-host]
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          # The default would leave a file in the host's /dev.
          terminationMessagePath: /termination-log
          volumeMounts:
            - {name: run, mountPath: /run/repl, mountPropagation: HostToContainer}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: HostToContainer}
            - {name: dev, mountPath: /dev}
      volumes:
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: run, hostPath: {path: /run/repl, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
