"""The server: an asyncio process around one Replica. server.py builds it, member/loop.py drives it."""
