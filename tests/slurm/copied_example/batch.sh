#!/bin/sh
# sbatch batch.sh QUEUE ID TTL [RESOURCES]: claims one job, and runs its payload as a bash script.
# Without --nodes, Slurm can spread the GPUs over several nodes, and srun then starts the program on each.
#SBATCH --nodes=1
# Add your #SBATCH lines here.

# Slurm can signal only the steps of srun, as it does at a preemption with GraceTime. So the payload's exit code counts
# only if Slurm confirms that it has not interrupted the batch job. The dispatcher reads the name of the worker.
# Do not add --grace: it would also limit the time that Slurm gives a program to save.
exec raftkv job claim "$2" --queue "$1" --ttl "$3" --wait 15 --conflict-exit-code 0 --requeue-exit-code 75 \
    --worker "$SLURMD_NODENAME:$SLURM_JOB_ID" ${4:+--resources "$4"} -- bash -c '
    bash "$RAFTKV_JOB_FILE"
    code=$?
    unset "${!SQUEUE_@}"
    until state=$(squeue --noheader --states=all --jobs="$SLURM_JOB_ID" --Format=State:/,PreemptTime:); do sleep 5; done
    if [ "$state" = RUNNING/N/A ]; then exit $code; else exit 75; fi'
