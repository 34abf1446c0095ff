"""The asyncio client (client.py) and the blocking client (threads_client.py).

Both are the verbs and the recipes on an engine (engine.py), which carries requests to a cluster: aio/ and threads/
speak the native protocol, etcd/ speaks to etcd. blocking/ is generated from the asyncio code.
"""
