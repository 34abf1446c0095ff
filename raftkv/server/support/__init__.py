"""What all parts of the server use: logs, histograms, private files and the texts of repairs."""
