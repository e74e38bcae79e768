"""The data that regions exchange: tokens, projects, and summaries of free capacity."""
