"""The operations on a store, in layers. ARCHITECTURE.md describes them."""
