"""The search for the fastest way of running a model that gives nearly the same results, for items that ask for FAST.

The worker has a `planner`. It asks the `cache` for what was found before. Otherwise it starts `search_process`, which
tries the `candidates`: it builds each (`assembly`), holds it against EXACT (`deviation`) on pictures
that it draws (`examples`), and measures it. `regions` says which parts of a model a plan replaces.
"""
