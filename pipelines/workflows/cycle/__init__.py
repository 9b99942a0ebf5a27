"""The `run_cycle` operation, which appends, dispatches and delivers messages and resolves transactions in one run."""
