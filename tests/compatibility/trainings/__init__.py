"""Training programs whose state is stored. A change must not alter what they save or load.

Each public function of `plain`, `launched`, `frameworks` and so on is a program. It gets a
`common.Run`, saves its state in the middle or resumes from there, and returns its last weights.
"""
