"""The cycle: put, dispatch, deliver, and end and check transactions in one run."""
