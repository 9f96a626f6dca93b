//! `cairn export`, `cairn import` and `cairn car`: write, read and inspect CAR archives.

pub(super) mod export;
mod extract;
mod files;
pub(super) mod import;
pub(super) mod inspect;
mod read;
