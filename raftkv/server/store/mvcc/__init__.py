"""Keys with revisions: puts, ranges and transactions, the history of older versions, and its compaction."""
