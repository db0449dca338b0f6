# The directory of one node is enough to resume, evaluate and plot a run, so only the first node has a volume.
# All pods of a Job mount the same volumes, so that node has its own Job. node.yaml completes both Jobs.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: zpala}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: zpala}
spec:
  completions: 1
  template:
    spec:
      volumes:
        - {name: runs, persistentVolumeClaim: {claimName: zpala}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: zpala-peers}
spec:
  completions: 1                            # kustomization.yaml replaces these two numbers.
  parallelism: 1
  successPolicy:                            # When one node has finished, the run is over. This ends pods that are late.
    rules: [{succeededCount: 1}]
  template:
    spec:
      containers:
        - name: node
          # These nodes have no checkpoint, so a run that they started alone would be a second one.
          args: [--set=gossip.require_first_node=true, --set=gossip.start_timeout_s=600]
      volumes:
        - {name: runs, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: zpala}
spec:
  clusterIP: None                           # gives each pod an address such as zpala-0.zpala
  publishNotReadyAddresses: true
  selector: {app: zpala}
  ports: [{name: gossip, port: 5670}]
---
# Files can be copied only from a running pod. "control.sh results" starts this one for a moment.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: zpala-results}
spec:
  replicas: 0
  selector: {matchLabels: {app: zpala-results}}
  template:
    metadata:
      labels: {app: zpala-results}
    spec:
      containers:
        - name: reader
          image: zpala
          imagePullPolicy: IfNotPresent
          command: [sleep, "3600"]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: runs, mountPath: /runs, readOnly: true}]
      volumes:
        - {name: runs, persistentVolumeClaim: {claimName: zpala}}
      affinity:                             # While the first node runs, only its machine can mount the volume.
        podAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {job-name: zpala}}}
      tolerations: [{key: nvidia.com/gpu, operator: Exists}]
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
