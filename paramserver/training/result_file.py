"""The name of a run's result, for readers that need not import the scheduler as `result` does."""

RESULT_FILE = "result.json"
