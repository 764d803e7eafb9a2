//! Keeps Stentor's journal in PostgreSQL.
