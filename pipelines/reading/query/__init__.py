"""Read-only access by SQL, lookup or stream, to one store, its replicas or a cluster."""
