"""The native engine for threads, and what all engines for threads share. All of it is written by hand."""
