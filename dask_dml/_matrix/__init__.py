"""The rows of a block in every form: dense, sparse, or numbers with categories.

`rows` converts, selects, scores and stacks rows of any form. `categorical` keeps categories without
indicator columns.
"""
