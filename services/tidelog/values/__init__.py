"""Owns: the values of jobs: their types, encryption and erasure, and the store for large ones.
May use: `settings`, `util`, and the tables of data keys and large values.
Start at: `codec.py`.

A value is encrypted first and stored afterwards, so the store holds envelopes and needs no keys. Engines and
projectors see envelopes and references, which are JSON like any other value
(docs/how-to/encryption.md and docs/how-to/large-values.md).
`admin/sweeper.py` deletes the large values that nothing needs.
"""
