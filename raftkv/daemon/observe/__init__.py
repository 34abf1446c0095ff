"""What a member says about itself: status, reports and logs. Metrics are in daemon/metrics."""
