//! Backup and restore for Borough.
