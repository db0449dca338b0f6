#!/bin/bash
# A batch script of your own, for a site that wants one large job. "zpala launch --slurm" needs none, and handles more failures.
#
#   sbatch --nodes=4 --cpus-per-task=16 examples/slurm.sbatch examples/pong.toml
#
# The run is in runs/slurm-JOBID-*, unless you add --run-dir. In a job array, each task's number is its seed.
#SBATCH --job-name=zpala
#SBATCH --ntasks-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=TERM@120

export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}  # Some versions of srun don't inherit it.
srun --label zpala node --peers slurm: ${SLURM_ARRAY_TASK_ID:+--seed "$SLURM_ARRAY_TASK_ID"} "$@"
status=$?
# 75 follows the warning before the time limit, and 137 a task that was killed.
if [[ $status == 75 || $status == 137 ]] && ((${SLURM_RESTART_COUNT:-0} < 20)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit $status
