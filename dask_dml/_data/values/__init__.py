"""What the values in a block mean: types, missing values, categories, dates and notations."""
