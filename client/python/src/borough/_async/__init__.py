"""The asyncio client, from which `scripts/generate.py` derives the synchronous one."""
