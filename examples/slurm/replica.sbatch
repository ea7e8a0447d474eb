#!/bin/bash
# Runs one replica as its own Slurm job. `procguard slurm` keeps a given number of these jobs running:
#
#   procguard-lighthouse --port 29510 --bind 0.0.0.0 --insecure &     # on a host that all nodes can reach
#   procguard slurm run --replicas 4 --lighthouse "$(hostname):29510" replica.sbatch

#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log
#SBATCH --signal=USR1@120

# --stop-scope group: at this job's time limit, the replicas in the other jobs continue.
srun procguard-run --from-slurm --max-restarts 3 --checkpoint-dir checkpoints train.py --stop-scope group "$@"
code=$?
if ((code == 0)) && [[ ! -e finished ]]; then
    exit 143 # stopped at the time limit, so it must be resubmitted
fi
exit "$code"
