"""The file that ``doctor --save`` writes."""
