"""Raw tables: `readers` opens their files, and `encoding` turns their columns into features."""
