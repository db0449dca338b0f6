"""``zpala launch --slurm``: one job for each node, and nodes that meet in the run directory.

``zpala.cluster.slurm_launch`` freezes the run, and ``submission`` submits its jobs. ``script`` has the parts of their
batch script. ``job`` is the program in each job,
which brings its node back. ``node`` is the backend that observes and stops a node. ``commands``
calls Slurm. No process has to stay on the login machine.

    RUN/slurm/n3.sh     the script's name, by which squeue tells the jobs of this run from others
    RUN/slurm/n3.out    the job's output
    RUN/slurm/n3.json   the job's ``JobHistory``
"""
