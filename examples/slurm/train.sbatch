#!/bin/bash
# Trains on the nodes of one Slurm job, each a replica: when one dies, the others lose a step at most.
#
#   cp examples/slurm/* SOMEWHERE   # a folder that all nodes see
#   cd SOMEWHERE
#   sbatch train.sbatch             # what follows is for train.py, such as --steps 5000
#
# The log, the checkpoint and a file that says how the training has ended will lie there, too.

#SBATCH --job-name=train
#SBATCH --nodes=3
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log

# One procguard-run a node. It starts the workers of that node: see --nproc-per-node.
#SBATCH --ntasks-per-node=1

# A job that is preempted, or has lost its first node, is queued again and keeps its id. It goes on in the same log.
#SBATCH --requeue
#SBATCH --open-mode=append

# The loss of a node does not end the job. When the first one is lost, procguard-run has the job queued again.
#SBATCH --no-kill

# Two minutes before the end all replicas stop after the same step, and save a checkpoint. Slurm may be early by a
# minute. With SlurmctldParameters=preempt_send_user_signal the same happens before a preemption.
#SBATCH --signal=USR1@120

# One lighthouse for the job, on its first node, where this script runs.
# Whoever reaches its ports can take part in the job; docs/deployment/security.md says how to ask for keys.
port=$((20000 + SLURM_JOB_ID % 5000 * 2)) # jobs that share a node do not meet
export PROCGUARD_LIGHTHOUSE="$(hostname):$port"
procguard-lighthouse --port "$port" --bind 0.0.0.0 --insecure --log-level warning &
lighthouse=$!

# --no-kill             The step goes on when a node is lost;
# --kill-on-bad-exit=0  a node whose task fails does not end the others,
# --wait=0              nor does one whose task ends before theirs.
# --nnodes 1            Each node is a replica by itself. Without it all nodes are one group, as under torchrun.
# --max-restarts 10     A worker that fails is started again on its node, and takes over the others' weights.
rm -f stopped finished
srun --no-kill --kill-on-bad-exit=0 --wait=0 \
    procguard-run --from-slurm --nnodes 1 --max-restarts 10 train.py "$@" &
step=$!

# srun would wait for ever for a node whose slurmstepd was killed. So it is ended a minute or two after the training.
until [[ ! -e /proc/$step || $(find . -maxdepth 1 \( -name stopped -o -name finished \) -mmin +1) ]]; do sleep 1; done
kill "$step" 2>/dev/null
wait "$step"
code=$? # the highest of all nodes
kill "$lighthouse"

if [[ -e finished ]]; then
    exit 0 # though a node may have been lost
fi
# Stopped in good order, as the time was over; or 128 and more: killed, or cut off from the others. Both can go on.
# All else, such as 1, 2 or 93, would end in the same way again.
if [[ -e stopped ]] || ((code >= 128 && ${SLURM_RESTART_COUNT:-0} < 10)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
