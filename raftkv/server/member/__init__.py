"""The parts of a member, and the loop that drives them. Start with member.py."""
