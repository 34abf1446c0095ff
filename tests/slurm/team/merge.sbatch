#SBATCH --partition=low --nodelist=n0
# The payload of the job merge-ID, which appends the result of the training ID to the ranking.
# It notes each step in the file `steps`, and stays there while the file hold-STEP exists.
reach() {
    echo "$1" >> "$RAFTKV_JOB_ID/steps"
    while [ -e "$RAFTKV_JOB_ID/hold-$1" ]; do sleep 0.2; done
}
export -f reach
reach began
training=${RAFTKV_JOB_ID#merge-}
result=$(raftkv job wait "$training" --queue train)
. ./merger.env
raftkv lock speech/lock --ttl 120 --publish speech/ranking --folder ranking --once "speech/merged/$training" \
    -- bash -ec '{ cat "$RAFTKV_OLD"; echo "$0"; } > "$RAFTKV_NEW"; reach written' "$training $result"
reach published
echo "merged $training" > "$RAFTKV_JOB_RESULT_FILE"
