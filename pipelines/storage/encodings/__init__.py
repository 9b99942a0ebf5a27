"""The columns that hold more than one fact. Only these modules know how the facts are encoded."""
