"""The console: pages for a browser at `/`, and the JSON routes below /api/v1/ that they show (docs/monitoring.md)."""
