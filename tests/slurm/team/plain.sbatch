# The payload of a training in plain Python.
cd "$RAFTKV_JOB_ID"
srun python ../plain.py
cat result > "$RAFTKV_JOB_RESULT_FILE"
