#!/bin/sh
# sbatch batch.sh QUEUE ID TTL: claims one job, and runs its payload as a shell script.
# After a requeue, the claim of a killed predecessor may not have expired yet, so this waits for longer than the TTL.
exec raftkv job claim "$2" --queue "$1" --ttl "$3" --wait "$(($3 * 2))" -E 0 --worker "$SLURMD_NODENAME:$SLURM_JOB_ID" \
    -- sh -c '. "$RAFTKV_JOB_FILE"'
