"""What all recipes share: waiting, holding, queues of keys, claims and paging. Start with holding.py."""
