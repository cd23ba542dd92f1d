"""Loss functions, shared by linear models and trees."""
