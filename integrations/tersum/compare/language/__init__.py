"""The task `language` of tersum-compare: long trainings, each method at a rate of its own."""
