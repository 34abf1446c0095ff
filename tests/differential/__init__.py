"""raftkv's store beside a real etcd: equal requests must have equal answers, error texts included."""
