//! Tests of the commands, their output and their errors.

mod advice;
mod bad_input;
mod doctor;
mod email;
mod events;
mod first_steps;
mod hooks;
mod replication_verbs;
mod snapshots;
mod status;
mod tables;
mod target_volume;
mod text_output;
mod typed_input;
mod verbs;
mod walkthrough;
