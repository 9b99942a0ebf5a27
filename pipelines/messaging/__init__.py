"""Layer 4: the life cycle of a message, from put to consumption."""
