"""What people write out of habit from redis-py and python-etcd3, and what to write in raftkv instead.

guesses.py appends the advice to Python's own error. A subject is a kind of object, or a method if it ends with `()`.
Each key lists wrong names, and `*` stands for too many positional arguments. The code between backticks is for the
blocking client, and the tests run all of it on both clients.
"""

from typing import Final

_CONNECT: Final = (
    'Write `raftkv.Client("HOST:PORT")`, or `raftkv.connect("HOST:PORT")` for asyncio, with commas between several '
    "members"
)
_TLS: Final = 'Write `raftkv.Client("HOST:PORT", tls=raftkv.Tls(ca_file, cert_file, key_file))`'
_NO_DATABASES: Final = 'raftkv has no numbered databases. Give each use a prefix, as in `kv.put("cache/" + key, value)`'
_EXPIRING: Final = "Write `kv.put(key, value, ttl=seconds)`"
_IF_ABSENT: Final = "Write `kv.put_if_absent(key, value)`, which also takes ttl= and returns whether it has written"
_IF_EQUAL: Final = "Write `kv.compare_and_set(key, expected, value)`, which returns whether it has written"
_PREVIOUS: Final = "Write `kv.put(key, value, prev_kv=True).prev_kv`, which is None for a new key"
_EXISTS: Final = "`kv.get(key) is not None`"
_DELETE_MANY: Final = "`kv.txn().then(*map(raftkv.Delete, keys)).commit()`"
_DELETE_AND_GET: Final = "`kv.txn().then(raftkv.Get(key), raftkv.Delete(key)).commit()`"
_TXN: Final = (
    "Write `kv.txn().if_(raftkv.Value(key) == expected).then(raftkv.Put(key, value)).else_(raftkv.Get(key)).commit()`, "
    "where if_ and else_ are optional"
)
_WATCH_PREFIX: Final = "Write `for event in kv.watch(prefix=prefix):`"
_NO_CHANNELS: Final = (
    "raftkv has no channels, but a watch reports each write of a key. Send with `kv.put(key, value)`, and receive with "
    "`for event in kv.watch(key):`"
)
_CLOSE_WATCH: Final = "Write `watch.close()`, where watch is what `kv.watch(key)` has returned"
_SORTED: Final = 'Write `kv.range(prefix=prefix, sort_by="mod", descending=True, limit=10, keys_only=True).kvs`'
_LOCK_TIMES: Final = (
    "Write `kv.lock(name, ttl=seconds, timeout=seconds)`. Here timeout limits the wait, and ttl frees the lock of a "
    "failed holder, as timeout does in redis-py"
)
_LEASE_LEFT: Final = "Write `kv.lease_ttl(lease.id).remaining`"
_LEASE_KEYS: Final = "Write `kv.lease_ttl(lease.id, keys=True).keys`"
_HASH: Final = "raftkv has no hashes. With a key for each field, write"
_QUEUE: Final = "raftkv has no lists, but it has queues, which are first in, first out."

ADVICE: Final[dict[str, dict[str, str]]] = {
    "module": {
        "client Etcd3Client MultiEndpointEtcd3Client Redis StrictRedis RedisCluster Sentinel from_url": _CONNECT,
        "asyncio aio": 'Write `async with raftkv.connect("HOST:PORT") as kv:`',
        "ConnectionPool BlockingConnectionPool": (
            'A client has its own pool of connections, so share one `raftkv.Client("HOST:PORT")` among all threads'
        ),
        "exceptions RedisError Etcd3Exception ResponseError": (
            "The errors are in `raftkv.errors`, and derive from `raftkv.RaftKVError`"
        ),
        "ConnectionError ConnectionFailedError TimeoutError ConnectionTimeoutError": (
            "Catch `raftkv.RaftKVError`. Its subclasses `raftkv.Unreachable`, `raftkv.NoQuorum`, "
            "`raftkv.DeadlineExceeded` and `raftkv.OutcomeUnknown` are among those of an outage"
        ),
        "AuthenticationError": "Catch `raftkv.AuthFailed`",
        "LockError LockNotOwnedError": "Catch `raftkv.NotAcquired`, `raftkv.LockLost` or `raftkv.NotHeld`",
        "WatchError": f"A failed comparison of a transaction is a false result, and no error. {_TXN}",
        "Transactions transactions": _TXN,
        "events PutEvent DeleteEvent": 'A watch yields only `raftkv.Event`. Write `event.type == "put"`, or "delete"',
    },
    "client": {
        "from_url from_pool": _CONNECT,
        "aclose quit disconnect connection_pool": "Write `kv.close()`, which closes all connections of the client",
        "select swapdb move": _NO_DATABASES,
        # Keys.
        "set": "Write `kv.put(key, value)`, with ttl= for ex=. For nx=, write `kv.put_if_absent(key, value)`",
        "__getitem__": f"Write `kv.get(key)` to read a key, {_EXISTS} to test for it, or `kv.scan(prefix)` to iterate",
        "__setitem__": "Write `kv.put(key, value)`",
        "__delitem__ unlink": "Write `kv.delete(key)`",
        "setex psetex": _EXPIRING,
        "setnx put_if_not_exists": _IF_ABSENT,
        "replace": _IF_EQUAL,
        "getset": _PREVIOUS,
        "getdel": f"Write {_DELETE_AND_GET}, whose first response has the value",
        "getex": "Write `kv.get(key)`, and then `kv.set_ttl(key, seconds)`",
        "exists": f"Write {_EXISTS}",
        "get_response": "Write `kv.get_kv(key)`, which has the value and its revisions",
        "type strlen getrange substr": 'Every value is bytes. Read it whole with `kv.get(key, b"")`',
        "setrange setbit getbit bitcount": (
            "raftkv does not work on parts of a value. Change it in the program, and store it with "
            "`kv.compare_and_set(key, expected, value)`"
        ),
        "mget": (
            "Write `[kv.get(key) for key in keys]`, or `kv.txn().then(*map(raftkv.Get, keys)).commit()` for one "
            "revision"
        ),
        "mset": "Write `kv.txn().then(*(raftkv.Put(*item) for item in mapping.items())).commit()`",
        "msetnx": (
            "Write `kv.txn().if_(*map(raftkv.missing, mapping))"
            ".then(*(raftkv.Put(*item) for item in mapping.items())).commit()`"
        ),
        "rename renamenx copy": (
            "raftkv neither renames nor copies a single key. Read its value, and move it with "
            "`kv.txn().if_(raftkv.Value(key) == value).then(raftkv.Put(new_key, value), raftkv.Delete(key)).commit()`"
        ),
        "incr incrby": "Write `kv.increment(key)`, or `kv.increment(key, 5)`",
        "decr decrby": "Write `kv.increment(key, -1)`",
        "incrbyfloat": "raftkv counts only in integers. Use a smaller unit, as in `kv.increment(key, 1500)` for 1.5",
        "expire pexpire": "Write `kv.set_ttl(key, seconds)`",
        "expireat pexpireat": "An expiry is a duration. Write `kv.set_ttl(key, unix_time - time.time())`",
        "persist": "Write `kv.set_ttl(key, None)`",
        "ttl pttl expiretime pexpiretime": (
            "Write `kv.get_ttl(key)`, which returns the seconds left, math.inf without an expiry, or None for a "
            "missing key"
        ),
        # Ranges.
        "keys scan_iter randomkey": (
            'Write `[pair.key for pair in kv.scan(prefix)]`. A prefix is no pattern: it has no *, and "" lists all keys'
        ),
        "get_all get_all_response": "Write `for pair in kv.scan():`, where each pair has key and value",
        "get_prefix_response": "Write `kv.range(prefix=prefix)`",
        "get_range get_range_response": "Write `kv.range(key, range_end).kvs`",
        "dbsize": "Write `kv.count()`",
        "flushdb flushall": (
            "Write `kv.delete_prefix(prefix)` with the prefix of your keys, because locks and jobs are keys, too"
        ),
        # The data types of Redis.
        "hset hmset hsetnx": (
            'raftkv has no hashes. Give each field a key, as in `kv.put(f"{name}/{field}", value)` or '
            '`kv.put_if_absent(f"{name}/{field}", value)`'
        ),
        "hget hmget hexists hstrlen": _HASH + ' `kv.get(f"{name}/{field}")`',
        "hgetall hkeys hvals hlen hscan hscan_iter": (_HASH + ' `kv.get_prefix(f"{name}/")` or `kv.count(f"{name}/")`'),
        "hdel": _HASH + ' `kv.delete(f"{name}/{field}")`',
        "hincrby hincrbyfloat": (
            'raftkv has no hashes. With a key for each field, add an integer with `kv.increment(f"{name}/{field}", 5)`'
        ),
        "lpush rpush lpushx rpushx linsert lset": f"{_QUEUE} Write `kv.queue(name).put(value)`",
        "lpop rpop blpop brpop lmpop blmpop lmove blmove rpoplpush brpoplpush": (
            f"{_QUEUE} Write `with kv.queue(name) as queue, queue.claim(timeout=seconds) as claim:`, and use "
            "claim.value in the block"
        ),
        "llen": f"{_QUEUE} Write `kv.queue(name).length()`",
        "lrange lindex lpos lrem ltrim": (
            f"{_QUEUE} Write `kv.queue(name).items()`, and `kv.queue(name).remove(item)` to delete one of them"
        ),
        "sadd srem smove sismember smismember": (
            'raftkv has no sets. Give each member a key: add it with `kv.put(f"{name}/{member}", "")`, test for it '
            "with "
            '`kv.get(f"{name}/{member}") is not None`, and remove it with `kv.delete(f"{name}/{member}")`'
        ),
        "smembers scard spop srandmember sscan sscan_iter sinter sunion sdiff": (
            'raftkv has no sets. With a key for each member, list them with `kv.get_prefix(f"{name}/")`, count them '
            "with "
            '`kv.count(f"{name}/")`, and pop the first with `kv.take(f"{name}/")`'
        ),
        "zadd zrem zcard zcount zincrby zscore zrank zrevrank zrange zrevrange zrangebyscore zrevrangebyscore "
        "zremrangebyscore zremrangebyrank zpopmin zpopmax bzpopmin bzpopmax zscan zscan_iter": (
            'raftkv has no sorted sets, but keys are sorted. Write `kv.put(f"{name}/{score:010d}/{member}", "")` and '
            '`kv.get_prefix(f"{name}/")`, or `kv.queue(name).put(value, priority=score)` for work'
        ),
        "xadd xread xreadgroup xack xlen xrange xrevrange xtrim xdel xgroup_create xpending xclaim xautoclaim": (
            "raftkv has no streams. Give work to one consumer with `kv.queue(name).put(value)`, or let every consumer "
            "see each write with `for event in kv.watch(prefix=prefix):`"
        ),
        "json": "Every value is bytes. Write `kv.put(key, json.dumps(mapping))` and `json.loads(kv.get(key))`",
        # Transactions.
        "transaction transactions pipeline multi execute": _TXN,
        "unwatch": f"A transaction has conditions instead of watched keys. {_TXN}",
        "eval evalsha register_script script_load fcall": f"raftkv runs no scripts, but it has transactions. {_TXN}",
        "execute_command": "raftkv has a method for each request, such as `kv.put(key, value)` and `kv.get(key)`",
        # Watches.
        "pubsub publish subscribe psubscribe keyspace_notifications": _NO_CHANNELS,
        "watch_prefix watch_prefix_response monitor": _WATCH_PREFIX,
        "watch_response": "Write `for batch in kv.watch(key).batches():`",
        "watch_once watch_once_response watch_prefix_once watch_prefix_once_response": (
            "Write `with kv.watch(key) as watch:`, or with prefix= for a prefix, and in its block `watch.poll(seconds)`"
        ),
        "add_watch_callback add_watch_prefix_callback": (
            "A watch has no callbacks. In a thread or task of your own, write `for event in kv.watch(key):` or "
            "`for event in kv.watch(prefix=prefix):`"
        ),
        "cancel_watch": _CLOSE_WATCH,
        # Leases and the cluster.
        "revoke_lease": "Write `kv.lease_revoke(lease_id)`",
        "refresh_lease": "Write `kv.lease_keep_alive_once(lease_id)`",
        "get_lease_info": "Write `kv.lease_ttl(lease_id, keys=True)`",
        "info role list_alarms": (
            "Write `kv.status()`, which has a dict for each member, with its alarms among the errors"
        ),
        "config_get config_set": "Write `kv.limits()` and `kv.limits_set(limits)`. Other settings are in raftkv.toml",
        "add_member": "Write `kv.member_add(name, peer_address)`",
        "remove_member": "Write `kv.member_remove(name)`",
        "snapshot save bgsave": (
            "Every acknowledged write is on disk already. For a backup, write `kv.backup(file.write)`"
        ),
    },
    "lock": {
        "is_acquired owned": "Write `lock.held`",
        "refresh extend reacquire": "The client renews a held lock by itself. `lock.check()` raises if it was lost",
        "ttl timeout lease": "`lock.valid_for` has the seconds for which the lock is certain to last",
        "name uuid local": "While the lock is held, `lock.key` is the holder's key, and `lock.token` its fencing token",
    },
    "kept lease": {
        "refresh keepalive": (
            "The block of `with kv.lease(seconds) as lease:` renews the lease by itself. To renew one yourself, write "
            "`lease = kv.lease_grant(seconds)` and `kv.lease_keep_alive_once(lease.id)`"
        ),
        "remaining_ttl": f"{_LEASE_LEFT}, in the block of the lease",
        "granted_ttl": "Write `lease.ttl`, in the block of the lease",
        "keys": f"{_LEASE_KEYS}, in the block of the lease",
    },
    "granted lease": {
        "refresh keepalive": "Write `kv.lease_keep_alive_once(lease.id)`",
        "revoke": "Write `kv.lease_revoke(lease.id)`",
        "remaining_ttl": _LEASE_LEFT,
        "granted_ttl": "Write `lease.ttl`",
        "keys": _LEASE_KEYS,
    },
    "lease info": {
        "TTL remaining_ttl": _LEASE_LEFT,
        "grantedTTL granted_ttl": "Write `kv.lease_ttl(lease.id).ttl`",
    },
    "watch": {
        "cancel unsubscribe punsubscribe aclose": "Write `watch.close()`",
        "listen events run_in_thread": "Write `for event in watch:`",
        "get_message": "Write `watch.poll(seconds)`, which returns None if no event has arrived",
        "subscribe psubscribe": (
            "A watch keeps its keys. Make another with `kv.watch(key)` or `kv.watch(prefix=prefix)`"
        ),
    },
    "txn": {
        "execute": "Write `txn.commit()`",
        "set put get delete": (
            "Write `txn.then(raftkv.Put(key, value))`, or with `raftkv.Get(key)` or `raftkv.Delete(key)`"
        ),
        "incr incrby decr expire": (
            "A transaction cannot do that. Write `kv.increment(key)` or `kv.set_ttl(key, seconds)` as a call of its own"
        ),
        "watch multi compare success failure": _TXN,
    },
    "__init__()": {
        "host port url unix_socket_path startup_nodes *": _CONNECT,
        "db": _NO_DATABASES,
        "decode_responses encoding": "`kv.get(key)` returns bytes, and `kv.get_text(key)` returns text",
        "username": 'Write `raftkv.Client("HOST:PORT", user=name, password=password)`',
        "socket_timeout socket_connect_timeout": 'Write `raftkv.Client("HOST:PORT", timeout=seconds)`',
        "ssl ssl_ca_certs ssl_certfile ssl_keyfile ssl_cert_reqs ca_cert cert_cert cert_key": _TLS,
        "max_connections connection_pool": (
            'A client has its own pool. For the blocking one, write `raftkv.Client("HOST:PORT", connections_max=8)`'
        ),
        "retry retry_on_timeout retry_on_error health_check_interval socket_keepalive grpc_options": (
            'The client checks its connections and retries by itself, until the timeout of `raftkv.Client("HOST:PORT", '
            "timeout=seconds)`"
        ),
    },
    "put()": {
        "ex px": _EXPIRING,
        "exat pxat": "An expiry is a duration. Write `kv.put(key, value, ttl=unix_time - time.time())`",
        "nx": _IF_ABSENT,
        "xx": "Write `kv.txn().if_(raftkv.exists(key)).then(raftkv.Put(key, value)).commit()`",
        "ifeq": _IF_EQUAL,
        "get": _PREVIOUS,
        "keepttl": "Each put replaces the expiry. Write `kv.put(key, value, ttl=kv.get_ttl(key))`",
        "name *": "Write `kv.put(key, value, ttl=seconds)` or `kv.put(key, value, lease=lease)`",
    },
    "delete()": {
        "*": f"It deletes one key. For several, write {_DELETE_MANY} or `kv.delete_prefix(prefix)`",
        "prev_kv return_response": f"Write {_DELETE_AND_GET}, whose first response has the value",
    },
    "get_prefix()": {"sort_order sort_target limit keys_only": _SORTED},
    "watch()": {
        "filters": 'Write `kv.watch(key, only="put")`, or "delete"',
        "progress_notify": "Write `kv.watch(key, progress=True)`",
    },
    "lease()": {"lease_id *": "Write `kv.lease_grant(seconds, lease_id=new_id)`"},
    "txn()": {"compare success failure transaction *": _TXN},
    "lock()": {
        "blocking_timeout *": _LOCK_TIMES,
        "blocking": "Write `kv.lock(name).acquire(blocking=False)`",
        "sleep thread_local": "Write `kv.lock(name)`. A waiter does not poll, and each thread is a separate owner",
    },
    "acquire()": {
        "blocking_timeout sleep *": (
            "Write `lock.acquire(timeout=seconds)`, which raises `raftkv.NotAcquired` after that time"
        ),
        "token": "Describe the holder with `kv.lock(name, owner=value)`. The cluster chooses the fencing token",
    },
}
