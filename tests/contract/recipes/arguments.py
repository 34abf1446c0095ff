"""The arguments that create each kind of recipe."""

MADE = {
    "lock": ("l",),
    "semaphore": ("s", 2),
    "election": ("e",),
    "barrier": ("b",),
    "double_barrier": ("b", 2),
    "queue": ("q",),
    "counter": ("c",),
    "group": ("g",),
    "follow": ("f",),
    "pool": ("p",),
    "jobs": ("j",),
    "rendezvous": ("r", 1),
}
