"""Keeps the progress reports of one claim from halting its work during an outage.

The work can do without a stored text, and has to go on and to notice its signals. So after one failed report, later
texts are only noted. A thread or task renews the claim as soon as the cluster answers, and stores the latest text.
If the work finishes first, its last report stores that text.
"""

from contextlib import suppress
from typing import Final

from raftkv.client.options import DEFAULT_TIMEOUT_S, LanTimeout
from raftkv.client.recipes.base.adapter import runtime_of
from raftkv.client.recipes.base.outages import is_temporary
from raftkv.client.sansio.debug_log import warn
from raftkv.common.units import Revision
from raftkv.errors import RaftKVError
from raftkv.jobs.model.job import Job
from raftkv.jobs.worker.claim_state import ClaimState
from raftkv.jobs.worker.reporting import Reporter

TIMEOUT_S_MAX: Final = LanTimeout(DEFAULT_TIMEOUT_S)
"""A client's own timeout may be longer than the time that an executor leaves between SIGTERM and SIGKILL."""


class ProgressSender:
    def __init__(self, reporter: Reporter, own: ClaimState, job: Job, token: Revision) -> None:
        self._reporter = reporter
        self._own = own
        self._lease = own.lease
        self._token = token
        self._job = job
        """The job after the last report that has succeeded."""
        self._link = ""
        """The last link that was stored."""

    async def send(self, text: str, link: str) -> Job:
        """Report a text and a link, either of which may be empty. Raises RaftKVError."""
        # A report without a text is a check, and a new link is given once. The progress limit needs each text.
        is_dispensable = text and link in ("", self._link) and not self._job.progress_limit
        if not (is_dispensable and self._lease.valid_for > 0):
            self._job = await self._send_patiently(text, link)
            self._link = link or self._link
        elif self._own.unsent_text is not None:
            self._own.unsent_text = text
        else:
            await self._try_once(text)
        return self._job

    async def _send_patiently(self, text: str, link: str) -> Job:
        if text and self._own.unsent_text is not None:
            self._own.unsent_text = text  # An older text must not replace this one later.
        return await self._report(text, link)

    async def _report(self, text: str, link: str) -> Job:
        report = self._reporter.progress(self._job.id, self._token, text, link)
        return await self._reporter.send(self._job.id, self._token, report)

    async def _try_once(self, text: str) -> None:
        kv = self._lease.kv
        timeout = TIMEOUT_S_MAX if kv._timeout_s > TIMEOUT_S_MAX else None
        try:
            self._job = await self._reporter.progress(self._job.id, self._token, text, "", timeout)()
        except RaftKVError as error:
            if not is_temporary(error) or self._lease.valid_for <= 0:
                raise
            warn("the progress of job %s is stored when the cluster answers again: %s", self._job.id, error.message)
            self._own.unsent_text = text
            runtime_of(kv).spawn(self._catch_up(), "raftkv-progress")

    async def _catch_up(self) -> None:
        try:
            with suppress(RaftKVError):  # If the claim is lost, the next report raises that.
                await self._report("", "")
                stored = None
                while (latest := self._own.unsent_text) != stored:  # The work may note a newer text meanwhile.
                    self._job = await self._report(latest or "", "")
                    stored = latest
        finally:
            self._own.unsent_text = None
