#!/bin/sh
# Shows, stops or fetches the run in kubectl's current namespace.
set -eu

case ${1:-} in
status)
    kubectl get jobs,pods --selector app=zpala
    echo
    running=$(kubectl get pods --selector app=zpala --field-selector status.phase=Running --output name | head -n 1)
    if [ -n "$running" ]; then
        kubectl exec "$running" -- zpala status
    else
        kubectl logs --selector app=zpala --prefix --tail 4
    fi
    ;;
stop)
    # This waits until the nodes have written their checkpoints. The volume stays.
    kubectl delete jobs --selector app=zpala --cascade=foreground
    ;;
results)
    trap 'kubectl scale statefulset zpala-results --replicas 0 >/dev/null' EXIT
    trap 'exit 130' INT
    kubectl scale statefulset zpala-results --replicas 1 >/dev/null
    kubectl rollout status statefulset zpala-results --timeout 10m >/dev/null
    kubectl exec zpala-results-0 -- ls /runs/run >/dev/null
    name=kubernetes-$(date +%Y%m%d-%H%M%S)
    mkdir -p "runs/$name"
    # The checksum of gzip reveals a transfer that has broken off.
    kubectl exec zpala-results-0 -- tar -c -z -C /runs/run . | tar -x -z -o -f - -C "runs/$name"
    ln -sfn "$name" runs/latest
    echo "runs/latest is now runs/$name"
    ;;
*)
    echo "usage: $0 status|stop|results" >&2
    exit 2
    ;;
esac
