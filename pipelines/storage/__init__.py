"""Layer 2: the tables of a store, the commit protocol and the commit log."""
