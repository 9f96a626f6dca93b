//! Real applications running on a mount.

mod packages;
mod postgres;
mod programs;
