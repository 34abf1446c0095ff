"""What tests of several folders share: fixtures, clusters, clocks, and ways to wait. Each tool exists once."""
