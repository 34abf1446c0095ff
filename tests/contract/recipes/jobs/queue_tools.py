"""Works off jobs, and counts a client's requests."""


def count_requests(cluster, monkeypatch):
    """Returns the list to which each request is added."""
    requests, answer = [], cluster.answer
    monkeypatch.setattr(cluster, "answer", lambda command: requests.append(command) or answer(command))
    return requests


async def work_off(jobs, count):
    """Claim and complete so many jobs. Returns their ids."""
    done = []
    for _ in range(count):
        async with await jobs.claim(0) as claim:
            done.append(claim.id)
    return done
