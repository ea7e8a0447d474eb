#!/bin/bash
# Runs your script as one torch.distributed world. After a failure, all workers resume from their last snapshot.
# Submit it from a directory that all nodes share. Its arguments go to procguard-run:
#
#   sbatch --gpus-per-node=8 one-world.sbatch --nproc-per-node gpu --auto-prepare finetune.py
#   SPARES=0 sbatch --nodes=2 one-world.sbatch loop_with_checkpointer.py

#SBATCH --job-name=train
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --time=24:00:00
#SBATCH --output=%x-%j.log

# A job that is stopped or preempted is requeued with the same ID, and appends to the same logs.
#SBATCH --requeue
#SBATCH --open-mode=append

# Keep the job running when a node is lost, so that a spare can replace it.
#SBATCH --no-kill

# Save and stop two minutes before the time limit.
#SBATCH --signal=USR1@120

directory=${CHECKPOINT_DIR:-checkpoints}
spares=${SPARES:-$((SLURM_NTASKS > 2 ? 1 : 0))}
if ((spares > 0 && SLURM_NTASKS - spares < 2)); then
    echo "SPARES=$spares leaves fewer than two nodes, and such a job cannot have spares. Add nodes, or set SPARES=0." >&2
    exit 2
fi

# Prints a line such as "Finished at step 1000, 14:03:07.", unless it is that of the previous launch.
outcome() { procguard report "$directory" 2>/dev/null | head -n 1 | grep -vxF "$previous"; }
previous=$(previous="" outcome)

# --no-kill, --kill-on-bad-exit, --wait  Keep the other tasks running when one fails or is lost.
# --output                               Each node writes its own log, which does not depend on the first node.
# --nnodes                               The remaining nodes wait as spares.
# --keep-every                           Keep milestones, to which `procguard checkpoints rewind` can go back.
srun --no-kill --kill-on-bad-exit=0 --wait=0 --output=%x-%j-%t.log --open-mode=append \
    procguard-run --from-slurm --nnodes $((SLURM_NTASKS - spares)) --checkpoint-dir "$directory" --keep-every 6h "$@" &
step=$!

# srun would wait indefinitely for a node whose slurmstepd was killed, so kill it ten minutes after the job's end.
(
    until sleep 60 && [[ $(outcome) =~ ^(Finished|Stopped|Failed) ]]; do :; done
    sleep 600 && kill "$step"
) &
watchdog=$!
wait "$step"
code=$? # the highest exit code of all nodes
kill "$watchdog" 2>/dev/null

result=$(outcome)
if [[ $result == Finished* ]]; then
    exit 0 # even if a node was lost
fi
# Requeue after a graceful stop, or an exit code of 128 or more (killed or disconnected). Other codes would recur.
if [[ $result == Stopped* ]] || ((code >= 128 && ${SLURM_RESTART_COUNT:-0} < 10)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
