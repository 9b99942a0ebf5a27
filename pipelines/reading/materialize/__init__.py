"""Derive plain, typed Delta tables from topics. Such a table is called a target."""
