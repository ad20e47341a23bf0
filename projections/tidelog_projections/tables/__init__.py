"""How events become rows: one module for each group of tables."""
