apiVersion: v2
name: raftkv
description: Three members of raftkv, a Raft consensus key-value store
type: application
version: 0.3.2
appVersion: "0.3.2"
