"""Training programs that were written against f07fd35. Never adapt them to a later commit.

Each public function of `plain`, `launched`, `frameworks` and so on is a program. It gets a
`common.Run`, saves its state in the middle or resumes from there, and returns its last weights.
"""
