//! A PostgreSQL table as the store of a cluster's journals.
