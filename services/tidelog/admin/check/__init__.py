"""Is this deploy safe? Decodes stored jobs with the code of an application, and runs no handler."""
