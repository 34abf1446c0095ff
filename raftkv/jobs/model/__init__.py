"""A job as a value: its document, its states and its options. Nothing here sends a request. Start with job.py."""

from typing import TYPE_CHECKING

from raftkv.jobs.older_clients.pickles import moved_class

if not TYPE_CHECKING:  # type checkers would accept names that do not exist

    def __getattr__(name: str) -> object:
        return moved_class("model", name)
