"""Words and prints the lines of the launcher: at the start, after ten steps, and at exit."""
