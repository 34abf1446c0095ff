"""What every protocol, the console and the upkeep may ask of a member. Start with LocalApi in local.py."""
