apiVersion: apps/v1
kind: Deployment
metadata: {name: repl-csi-controller, namespace: repl}
spec:
  # The second one takes over when the node of the first dies.
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {app: repl-csi-controller}
  template:
    metadata:
      labels: {app: repl-csi-controller}
    spec:
      serviceAccountName: repl-csi-controller
      priorityClassName: system-cluster-critical
      # kubelet sets this label once the driver has found the node's repld.
      nodeSelector: {csi.repl-nbd/member: "true"}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: repl-csi-controller}
      containers:
        - name: driver
          image: repl-csi
          args: [--endpoint=unix:///csi/csi.sock, --socket=/run/repl/repld.sock]
          # Without its repld the driver is restarted. The sidecars then exit, and lose their leases.
          livenessProbe:
            exec: {command: [/opt/repl/bin/replctl, --socket=/run/repl/repld.sock, list]}
            periodSeconds: 10
            timeoutSeconds: 10
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - &csi {name: csi, mountPath: /csi}
            # Without the propagation, its copies of the mounts there would outlast the devices.
            - {name: run, mountPath: /run/repl, mountPropagation: HostToContainer}
        - name: provisioner
          image: csi-provisioner
          # Without --strict-topology, a request names the StorageClass's allowedTopologies in place
          # of the pod's node.
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=90s, --worker-threads=10,
                 --strict-topology, --immediate-topology=false, --extra-create-metadata,
                 --enable-capacity, --capacity-ownerref-level=-1, --capacity-poll-interval=30s]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          securityContext: *confined
          volumeMounts: [*csi]
        - name: attacher
          image: csi-attacher
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=90s, --retry-interval-max=10s,
                 --reconcile-sync=20s]
          securityContext: *confined
          volumeMounts: [*csi]
        - name: resizer
          image: csi-resizer
          # Volumes grow while in use, so it need not watch pods.
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=90s,
                 --handle-volume-inuse-error=false]
          securityContext: *confined
          volumeMounts: [*csi]
        - name: snapshotter
          image: csi-snapshotter
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=150s]
          securityContext: *confined
          volumeMounts: [*csi]
      volumes:
        # With an emptyDir, each drain would need --delete-emptydir-data.
        - {name: csi, hostPath: {path: /run/repl-csi, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/repl, type: Directory}}
