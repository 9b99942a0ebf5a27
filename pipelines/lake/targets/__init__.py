"""The parts that all targets share: definition, owner, position and commit protocol."""
