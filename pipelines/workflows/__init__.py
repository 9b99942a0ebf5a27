"""Layer 9: jobs that combine the features of several layers."""
