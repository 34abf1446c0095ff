"""Compacts the history, and lets pending tasks run."""

import asyncio


async def settle():
    for _ in range(100):
        await asyncio.sleep(0)


async def compact(kv):
    for _ in range(2):
        await kv.put("other", "x")
    await kv.compact((await kv.get_kv("other")).mod_revision)
