"""The gateway's sends, transactions and limits.

test_java_clients.py runs RocketMQ's Java clients 4.9.7 and 5.3.3 against the command, and test_real_clients.py runs the
Java, Go and Python clients. scripts/gateway_clients.sh installs the last two on first use, in pinned versions. It needs
Go 1.27 or micromamba, and the Python client needs Linux on x86-64.

`make test-gateway` also runs tests/databases/test_gateway.py, which follows the guide's recipe for Canal.
"""
