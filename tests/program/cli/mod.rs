//! Tests of the commands, their output and their errors.

mod bad_input;
mod events;
mod readme;
mod snapshots;
mod typed_input;
mod verbs;
