"""What all protocols share: the LocalApi (local.py), admin requests and budgets. Also the native protocol."""
