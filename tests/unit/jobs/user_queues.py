"""Opens a job queue as a given user."""


def jobs_of(cluster, **options):
    kv = cluster.connect()
    kv._options = kv._options._replace(**options)  # the cluster in memory has no logins
    return kv.jobs("jobs", worker="w")
