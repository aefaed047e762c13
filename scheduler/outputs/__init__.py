"""Results written to the folder that a job names as its output, in parts, each result exactly once.

The parts are cut out of the log of results by a rule that depends on nothing but the log (`log.py`), and encoded by
code that depends on nothing but the results (`parts.py`, `_outputs/`). So whoever writes a part writes the same
bytes under the same name: a replica that was killed, its successor, and one that only seemed dead. What says how far an
output is stands in Redis, and moves on in one step once all files of a part are complete (`output_state.py`).
`writer.py` does all that as a part of the server; `folder.py` says which folders a job may have.
"""
