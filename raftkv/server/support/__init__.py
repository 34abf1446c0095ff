"""What all parts of the server use: logs, histograms, checksums, private files and repair advice for operators."""
