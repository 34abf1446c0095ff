"""The runs of torchrun's agents, without torch."""
