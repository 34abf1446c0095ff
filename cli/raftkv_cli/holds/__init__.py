"""What the verbs share that wait for, hold, fence with or break a lock, a claim or the like."""
