# A guard is an idle pod that no drain can evict. The warden keeps one on each node with repld, and
# deletes it when the node is cordoned and no volume depends on it.
apiVersion: v1
kind: Namespace
metadata:
  name: repl-guards
  labels:
    # The warden may create pods only here, where they get no privilege.
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: PodTemplate
metadata: {name: guard, namespace: repl-guards}
template:
  metadata:
    labels: {app: repl-guard}
  spec:
    automountServiceAccountToken: false
    enableServiceLinks: false
    priorityClassName: system-node-critical
    terminationGracePeriodSeconds: 0
    tolerations:
      - {operator: Exists}
    containers:
      - name: guard
        image: repl-csi
        command: [sleep, infinity]
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: guard, namespace: repl-guards}
spec:
  # The warden sets minAvailable to the number of guards.
  selector:
    matchLabels: {app: repl-guard}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: repl-warden, namespace: repl-guards}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create]}
  - {apiGroups: [""], resources: [podtemplates], resourceNames: [guard], verbs: [get]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], resourceNames: [guard], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: repl-warden, namespace: repl-guards}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: repl-warden}
subjects:
  - {kind: ServiceAccount, name: repl-warden, namespace: repl}
