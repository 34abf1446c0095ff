#!/usr/bin/env bash
# Runs one part of CI, and prints how long it took: tools/timed.sh NAME COMMAND...
#
# The line is also added to the file that PART_TIMES names. The CPU time lacks that of processes that nobody has waited for.
name=$1
shift
TIMEFORMAT='%0R %0U %0S'
{ times=$({ time "$@" >&3 2>&4; } 2>&1); } 3>&1 4>&2
code=$?
read -r wall_s user_s system_s <<<"$times"
printf '%-20s %5d s, %5d s of CPU time, exit code %d\n' "$name" "$wall_s" $((user_s + system_s)) "$code" |
    tee -a "${PART_TIMES:-/dev/null}"
exit "$code"
