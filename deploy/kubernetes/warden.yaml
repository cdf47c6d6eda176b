# The warden moves the pods of a dead node, and lets a drain wait.
apiVersion: apps/v1
kind: Deployment
metadata: {name: repl-warden, namespace: repl}
spec:
  # Both work at once, so the death of one's node costs no time.
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector: &wardens
    matchLabels: {app: repl-warden}
  template:
    metadata:
      labels: {app: repl-warden}
    spec:
      serviceAccountName: repl-warden
      priorityClassName: system-cluster-critical
      nodeSelector: {csi.repl-nbd/member: "true"}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: *wardens}
      containers:
        - name: warden
          image: repl-csi
          command: [/opt/repl/bin/repl-warden, --socket=/run/repl/repld.sock]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /run/repl, mountPropagation: HostToContainer}
      volumes:
        - {name: run, hostPath: {path: /run/repl, type: Directory}}
---
# A drain must leave one warden, because only a warden lets it end.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: repl-warden, namespace: repl}
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: repl-warden}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: repl-warden, namespace: repl}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: repl-warden}
rules:
  - {apiGroups: [""], resources: [nodes, persistentvolumes], verbs: [list]}
  # For `volumesInUse`. Until a dead node's entry is gone, no other node gets that volume.
  - {apiGroups: [""], resources: [nodes/status], verbs: [get, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments], verbs: [list, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: repl-warden}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: repl-warden}
subjects:
  - {kind: ServiceAccount, name: repl-warden, namespace: repl}
