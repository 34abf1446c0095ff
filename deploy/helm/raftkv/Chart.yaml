apiVersion: v2
name: raftkv
description: A cluster of raftkv, a Raft consensus key-value store
type: application
version: 0.11.0
appVersion: "0.11.0"
