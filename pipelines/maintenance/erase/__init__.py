"""Erasure: overwrite messages in place, clean every table that quotes them, then delete the replaced files."""
