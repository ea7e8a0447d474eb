#!/bin/bash
# Trains with one replica per node of a Slurm job. If a node fails, the others lose at most one step.
#
#   cp examples/slurm/* SOMEWHERE   # a directory shared by all nodes
#   cd SOMEWHERE
#   sbatch train.sbatch             # further arguments go to train.py, such as --steps 5000
#
# The log, the checkpoints and a marker file ("finished" or "stopped") are written to that directory.

#SBATCH --job-name=train
#SBATCH --nodes=3
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log

# One procguard-run per node. It starts that node's workers (see --nproc-per-node).
#SBATCH --ntasks-per-node=1

# A job that is preempted or loses its first node is requeued with the same ID, and appends to the same log.
#SBATCH --requeue
#SBATCH --open-mode=append

# Keep the job running when a node is lost. If it is the first node, procguard-run requeues the job.
#SBATCH --no-kill

# Two minutes before the time limit, all replicas stop after the same step and save a checkpoint. Slurm may signal up
# to a minute early. With SlurmctldParameters=preempt_send_user_signal the same happens before a preemption.
#SBATCH --signal=USR1@120

# One lighthouse for the job, on its first node, where this script runs.
# Any client that reaches its ports can join the job. See docs/deployment/security.md to require keys.
port=$((20000 + SLURM_JOB_ID % 5000 * 2)) # avoids port conflicts between jobs on one node
export PROCGUARD_LIGHTHOUSE="$(hostname):$port"
procguard-lighthouse --port "$port" --bind 0.0.0.0 --insecure --log-level warning &
lighthouse=$!

# A replica that joins after this run has finished exits immediately, instead of waiting for a second run.
export PROCGUARD_LAUNCH_ID="$SLURM_JOB_ID.${SLURM_RESTART_COUNT:-0}"

# --no-kill             Keep the job step running when a node is lost.
# --kill-on-bad-exit=0  Do not kill the other tasks when one fails.
# --wait=0              Do not kill the other tasks when one exits early.
# --nnodes 1            Make each node a replica. Otherwise all nodes form one group, as under torchrun.
# --max-restarts 10     Restart a failed worker on its node. It then heals from the other replicas.
rm -f stopped finished
srun --no-kill --kill-on-bad-exit=0 --wait=0 \
    procguard-run --from-slurm --nnodes 1 --max-restarts 10 train.py "$@" &
step=$!

# srun would wait indefinitely for a node whose slurmstepd was killed, so kill it 1 to 2 minutes after training ends.
until [[ ! -e /proc/$step || $(find . -maxdepth 1 \( -name stopped -o -name finished \) -mmin +1) ]]; do sleep 1; done
kill "$step" 2>/dev/null
wait "$step"
code=$? # the highest exit code of all nodes
kill "$lighthouse"

if [[ -e finished ]]; then
    exit 0 # even if a node was lost
fi
# Requeue after a graceful stop at the time limit, or an exit code of 128 or more (killed or disconnected).
# Other exit codes, such as 1, 2 or 93, would recur.
if [[ -e stopped ]] || ((code >= 128 && ${SLURM_RESTART_COUNT:-0} < 10)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
