"""A group's topics and filters: store them, check them, and compile them."""
