# The CSI driver. See docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - driver.yaml
  - rbac.yaml
  - controller.yaml
  - node.yaml
  - warden.yaml
  - guards.yaml
  - classes.yaml
images:
  # Build it with the Containerfile. Put the name under which your nodes find it here.
  - {name: repl-csi, newName: localhost/repl-csi, newTag: 0.6.0}
  - {name: csi-provisioner, newName: registry.k8s.io/sig-storage/csi-provisioner, newTag: v5.3.0}
  - {name: csi-attacher, newName: registry.k8s.io/sig-storage/csi-attacher, newTag: v4.9.0}
  - {name: csi-resizer, newName: registry.k8s.io/sig-storage/csi-resizer, newTag: v1.14.0}
  - {name: csi-snapshotter, newName: registry.k8s.io/sig-storage/csi-snapshotter, newTag: v8.3.0}
