# The settings that the two Jobs of resources.yaml have in common. Each of their pods runs one node.
apiVersion: batch/v1
kind: Job
metadata:
  name: any
  labels: {app: zpala}
spec:
  completionMode: Indexed                   # gives each pod a host name that its replacement keeps
  backoffLimitPerIndex: 6                   # A node may crash this often. Its failure doesn't end the others.
  podFailurePolicy:                         # examples/docs/reference/exit-statuses.md explains the numbers.
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}         # evicted or preempted
      - {action: Ignore, onExitCodes: {operator: In, values: [75]}}           # deleted
      - {action: FailIndex, onExitCodes: {operator: In, values: [2, 3, 6]}}   # A replacement would fail, too.
      - {action: FailJob, onExitCodes: {operator: In, values: [10]}}          # The run has ended below its target.
  template:
    metadata:
      labels: {app: zpala}
    spec:
      containers:
        - name: node
          resources:
            limits:                         # Kubernetes also reserves this much for each node.
              cpu: 2
              memory: 4Gi
              # nvidia.com/gpu: 1
          image: zpala
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -ec
            - |
              cp /code/* .
              for pod in zpala-0 $(seq -f zpala-peers-%g 0 $((PEERS - 1))); do
                  echo "$pod $pod.zpala:5670"
              done > hosts.txt
              exec zpala node run.toml --run-dir /runs/run --resume auto --set node.probe_port=9090 "$@"
            - sh
          env:
            - {name: PEERS, valueFrom: {configMapKeyRef: {name: zpala-size, key: peers}}}
            - {name: ZPALA_PEERS, value: hosts.txt}
            - {name: ZPALA_TOKEN, valueFrom: {secretKeyRef: {name: zpala, key: token}}}
          livenessProbe: {httpGet: {port: 9090, path: /healthz}, initialDelaySeconds: 300}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: code, mountPath: /code}
            - {name: runs, mountPath: /runs}
      volumes:
        - {name: code, configMap: {name: zpala-code}}
      subdomain: zpala
      restartPolicy: Never                  # The Job replaces a pod that fails.
      terminationGracePeriodSeconds: 120    # time for the last checkpoint
      shareProcessNamespace: true           # As process 1, a node would ignore SIGTERM while it starts.
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
