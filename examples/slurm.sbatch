#!/bin/bash
# Trains on several machines of a Slurm cluster, one node per task:
#
#   sbatch --nodes=4 examples/slurm.sbatch examples/pong.toml --seed 1
#
# A job that is preempted, requeued or near its time limit writes checkpoints, and continues when Slurm starts it again.
#SBATCH --job-name=zpala
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=TERM@120

run="runs/slurm-$SLURM_JOB_ID"

# Every start of the job has fresh keys, which only you can read.
rm -rf "$run/keys"
trap 'rm -rf "$run/keys"' EXIT
for ((rank = 0; rank < SLURM_NTASKS; rank++)); do
    zpala keys new --dir "$run/keys" --name "n$rank" >/dev/null 2>&1
done

srun --label zpala node --peers slurm: --key "$run/keys" --run-dir "$run" --resume auto "$@"
status=$?
if [ $status -eq 75 ]; then  # stopped before the end of the run
    scontrol requeue "$SLURM_JOB_ID"
fi
exit $status
