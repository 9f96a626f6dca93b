//! Command-line verbs, their output and their errors.

mod events;
mod snapshots;
mod verbs;
