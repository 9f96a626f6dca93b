//! Real applications running on a mount.

mod guides;
mod packages;
mod postgres;
mod programs;
mod server_life;
