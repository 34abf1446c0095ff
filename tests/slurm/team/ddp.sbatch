#SBATCH --nodes=2 --ntasks-per-node=1
# The payload of a training under torchrun. A batch job that Slurm requeues has the same id again.
. ./torchrun.env
cd "$RAFTKV_JOB_ID"
export PYTHONPATH="$TORCH" GLOO_SOCKET_IFNAME=lo
srun python -m torch.distributed.run --rdzv-backend=raftkv --rdzv-id="speech_$SLURM_JOB_ID" --local-addr=127.0.0.1 \
    --nnodes="$SLURM_JOB_NUM_NODES" ../ddp.py
