"""``zpala launch --slurm``: one job for each node, with a rendezvous in the run directory.

``zpala.cluster.slurm_launch`` writes the code snapshot, and ``submission`` submits the jobs. ``script`` builds the
parts of their batch script. ``job`` is the supervisor in each job, which restarts its node. ``rendezvous_backends``
observes and stops a node. ``commands`` calls Slurm. No process has to stay on the login machine.

    RUN/slurm/n3.sh     the script's name, by which squeue tells the jobs of this run from others
    RUN/slurm/n3.out    the job's output
    RUN/slurm/n3.json   the job's ``JobRestartState``
"""
