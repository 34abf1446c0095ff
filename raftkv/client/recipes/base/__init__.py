"""What several recipes share: waiting, holding, queues of keys, claims and paging."""
