"""Process groups between replicas, and small exchanges within a replica. Read ``group`` first."""
