"""Pools of shared resources: requests, grants, and the scheduler that decides between them."""
