#!/bin/bash
# Trains with one replica per node of a Slurm job. If any node fails, the others lose at most one step.
#
#   cp examples/slurm/* SOMEWHERE   # a directory shared by all nodes
#   cd SOMEWHERE
#   sbatch train.sbatch             # further arguments go to train.py, such as --steps 5000
#   SPARES=1 sbatch --nodes=4 train.sbatch
#
# The logs, the checkpoints and a marker file ("finished" or "stopped") are written to that directory.

#SBATCH --job-name=train
#SBATCH --nodes=3
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log

# One procguard-run per node. It starts that node's workers (see --nproc-per-node).
#SBATCH --ntasks-per-node=1

# A job that is stopped or preempted is requeued with the same ID, and appends to the same logs.
#SBATCH --requeue
#SBATCH --open-mode=append

# Keep the job running when any node is lost. This script is lost with the first node. After training, procguard-run
# then releases or requeues the job in its place.
#SBATCH --no-kill

# Two minutes before the time limit, all replicas stop after the same step and save a checkpoint. Slurm may signal up
# to a minute early. With SlurmctldParameters=preempt_send_user_signal the same happens before a preemption.
#SBATCH --signal=USR1@120

# --no-kill             Keep the job step running when a node is lost.
# --kill-on-bad-exit=0  Do not kill the other tasks when one fails.
# --wait=0              Do not kill the other tasks when one exits early.
# --output              Each node writes its own log. Otherwise all output passes through the first node.
# --replicas, --nnodes  Make each node a replica, except for the spares, which wait to replace lost nodes.
# --checkpoint-dir      Where the nodes find each other, and where train.py saves. One node hosts the lighthouse,
#                       and any client that reaches its ports can join the job. See docs/deployment/slurm.md for keys.
# --keep-every          Keep milestones, to which `procguard checkpoints rewind` can go back.
nodes=$((SLURM_NTASKS - ${SPARES:-0}))
rm -f stopped finished
srun --no-kill --kill-on-bad-exit=0 --wait=0 --output=%x-%j-%t.log --open-mode=append \
    procguard-run --from-slurm --replicas "$nodes" --nnodes "$nodes" --checkpoint-dir checkpoints --keep-every 6h \
    train.py "$@" &
step=$!

# srun would wait indefinitely for a node whose slurmstepd was killed, so kill it 1 to 2 minutes after training ends.
until [[ ! -e /proc/$step || $(find . -maxdepth 1 \( -name stopped -o -name finished \) -mmin +1) ]]; do sleep 1; done
kill "$step" 2>/dev/null
wait "$step"
code=$? # the highest exit code of all nodes

if [[ -e finished ]]; then
    exit 0 # even if a node was lost
fi
# Requeue after a graceful stop at the time limit, or an exit code of 128 or more (killed or disconnected).
# Other exit codes, such as 1, 2 or 93, would recur.
if [[ -e stopped ]] || ((code >= 128 && ${SLURM_RESTART_COUNT:-0} < 10)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
