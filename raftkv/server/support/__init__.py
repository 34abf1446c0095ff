"""What all parts of the server use: logs, histograms, checksums, private files and the texts of repairs."""
