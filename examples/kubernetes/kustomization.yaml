# Trains on Kubernetes. Copy the files of this folder next to your code, and edit the three marked entries.
# The guide is examples/docs/guides/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

images:
  - name: zpala
    newName: registry.example.com/zpala     # 1. your image, built with examples/Containerfile
    newTag: "1"

configMapGenerator:
  - name: zpala-code
    files: [run.toml, env.py]               # 2. your run file and all of your modules
  - name: zpala-size
    literals: [peers=3]                     # 3. the number of nodes besides the first, at least 1

resources: [resources.yaml]
patches:
  - {path: node.yaml, target: {kind: Job}}
replacements:
  - source: {kind: ConfigMap, name: zpala-size, fieldPath: data.peers}
    targets:
      - {select: {kind: Job, name: zpala-peers}, fieldPaths: [spec.completions, spec.parallelism]}
