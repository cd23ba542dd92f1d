"""What is built on fitted models and their data: the command line, studies and export."""
