"""All uses of other projects' private names, kept together so that they are easy to update."""
