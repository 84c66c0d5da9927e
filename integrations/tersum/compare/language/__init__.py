"""The task `language` of tersum-compare: long training runs, with a learning rate per method."""
