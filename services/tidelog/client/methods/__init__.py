"""The methods of `Client`, by subject. It inherits them, in the order of its reference."""
