"""What raftkv changes in torchrun before a handler exists. torch calls this while it is still importing itself."""

import logging
import os

from raftkv.common.input_text import without_login, without_password


def prepare() -> None:
    """Keep the password out of torch's log, and give the ranks of a job their time to save."""
    logging.getLogger("torch.distributed.launcher.api").addFilter(_hide_password)
    if "RAFTKV_JOB_ID" in os.environ:  # A job gets its time, and keeps its attempt, with any backend.
        from raftkv.torch import agent_exit, rank_signals

        rank_signals.install()
        agent_exit.install()


def _hide_password(record: logging.LogRecord) -> bool:
    """With LOGLEVEL=INFO, torch logs the endpoint and all of --rdzv-conf before it makes the handler."""
    values = record.args
    if isinstance(values, dict) and values.get("rdzv_backend") == "raftkv":
        options = values.get("rdzv_configs")
        record.args = shown = dict(values)
        if isinstance(options, dict):
            hidden = {"password": "***", "user": without_password(str(options.get("user")))}
            shown["rdzv_configs"] = {name: hidden.get(name, value) for name, value in options.items()}
        if isinstance(endpoint := values.get("rdzv_endpoint"), str):
            shown["rdzv_endpoint"] = without_login(endpoint)
    return True
