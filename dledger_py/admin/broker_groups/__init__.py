"""Shows and changes broker groups: their members and settings, and their retirement."""
