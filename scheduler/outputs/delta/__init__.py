"""Outputs as Delta Lake tables, which hold one row per item and model however many jobs update them.

A part is first written as a data file that the table does not list. A commit then adds such files and, in the same
step, replaces each file that has their rows with a copy that lacks them. Memory therefore depends on the size of a
file, not of the table. The packages of the extra `delta` are imported with these modules.
"""
